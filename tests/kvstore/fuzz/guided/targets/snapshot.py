"""Fuzzes the restore of a snapshot in etcd's format.

Each piece of an input is a row: one byte each for the bucket and the key's length, and then the key and the value. A
file must either be rejected, or produce a store on which a member starts and whose keys survive another snapshot and
restore.
"""

from pathlib import Path

from kvstore.common import levels
from kvstore.common.reserved import TOPIC_KEYS
from kvstore.operations.backup.etcd import file, schema
from kvstore.operations.backup.etcd.bbolt.reader import BboltError
from kvstore.operations.backup.etcd.load import load
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.auth_pb2 import Role, User
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.pb.keys_pb2 import KeysOp, KeysPutRequest
from kvstore.pb.quota_pb2 import ListQuotasResponse, PrefixQuota, UserQuota
from kvstore.pb.tasks_pb2 import Task, TaskCommand, TaskSubmitRequest, TaskWorkRequest
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.totals import count_totals
from kvstore.store.state.mvcc.reads.range import range_
from kvstore.store.state.mvcc.store import MvccStore, StoreOptions
from tests.kvstore.fuzz.guided.support import CUT, run, scratch
from tests.kvstore.operations.backup.bbolt.files import Buckets, decode, encode
from tests.kvstore.operations.backup.files import save
from tests.kvstore.store.state.support import State
from tests.sim.member.engine import MemoryEngine, Rows, Table

MODULES = tuple(f"kvstore.operations.backup.etcd.{name}" for name in ("load", "quotas", "schema", "ttls"))
WORDS = (b"\xff" * 9 + b"\x01", b"\xff" * 8 + b"\x7f", b"\x7f" + b"\xff" * 7, bytes(8))

BUCKETS = (
    *(schema.KEY, schema.META, schema.LEASE, schema.ALARM, schema.AUTH, schema.AUTH_USERS, schema.AUTH_ROLES),
    *(schema.TASKS, schema.MESSAGES, schema.TTLS),
)
EVERY_KEY = pb.RangeRequest(key=b"\0", range_end=b"\0")


def seeds() -> list[bytes]:
    with scratch() as folder:
        files = run(_saved(folder))
    quotas = ListQuotasResponse(prefixes=[PrefixQuota(prefix=b"a", max_keys=9)], users=[UserQuota(user="root")])
    files[0] |= {
        schema.AUTH: {schema.AUTH_ENABLED: b"\1", schema.AUTH_REVISION: schema.pack_u64(3)},
        schema.AUTH_USERS: {b"root": User(name=b"root", roles=["root"]).SerializeToString()},
        schema.AUTH_ROLES: {b"root": Role(name=b"root").SerializeToString()},
        schema.ALARM: {pb.AlarmMember(memberID=1, alarm=pb.NOSPACE).SerializeToString(): b""},
        schema.META: {schema.QUOTAS: quotas.SerializeToString(), schema.FEATURE_LEVEL: schema.pack_u64(levels.NEWEST)},
    }
    return [
        CUT.join(
            bytes([number, len(key)]) + key + value
            for number, name in enumerate(BUCKETS)
            for key, value in buckets.get(name, {}).items()
        )
        for buckets in files
    ]


async def _saved(folder: Path) -> list[Buckets]:
    state = State(folder, options=_in_memory())
    files = []
    tasks = [Task(id=f"t{number}", queue="q", payload=b"x", is_workflow=bool(number)) for number in range(2)]
    for requests in (
        [pb.LeaseGrantRequest(ID=5, TTL=60), pb.PutRequest(key=b"a", value=b"1", lease=5), pb.PutRequest(key=b"b")],
        [
            FeatureLevel(level=levels.NEWEST),
            pb.PutRequest(key=TOPIC_KEYS + b"t", value=b"1"),
            pb.PutRequest(key=TOPIC_KEYS + b"t", value=b"2"),
            pb.DeleteRangeRequest(key=b"b"),
            pb.CompactionRequest(revision=5),
            KeysOp(request_put=KeysPutRequest(key=b"c", ttl_ms=9000)),
        ],
        [
            TaskCommand(work=TaskWorkRequest(worker=5, queues=["q"], capacity=1)),
            TaskCommand(submit=TaskSubmitRequest(tasks=tasks)),
            KeysOp(request_txn={"success": [{"request_signal": {"id": "t1", "name": "go"}}]}),
        ],
    ):
        for request in requests:
            await state.apply(request)
        await save(state.store, folder / "file")
        files.append(decode(folder / "file", file.database_bytes(folder / "file")))
    return files


def check(data: bytes) -> bool:
    buckets: Buckets = {}
    for piece in data.split(CUT):
        if len(piece) > 2 and piece[1]:
            buckets.setdefault(BUCKETS[piece[0] % len(BUCKETS)], {})[piece[2 : 2 + piece[1]]] = piece[2 + piece[1] :]
    with scratch() as folder:
        (folder / "file").write_bytes(encode(buckets))
        return run(_restore_twice(folder / "file", has_messages=schema.MESSAGES in buckets))


def _in_memory() -> StoreOptions:
    """Return options whose stores all share one in-memory engine, because RocksDB takes too long to open."""
    engine = MemoryEngine(Path(), Rows(Table()), None)
    return StoreOptions(engine=lambda _: engine)


def _restored(path: Path) -> State:
    options = _in_memory()
    with file.open_database(path) as reader:
        load(reader, MvccStore.open(path, options), 0, lambda _: None)
    return State(path, options=options)


async def _restore_twice(path: Path, has_messages: bool) -> bool:
    try:
        first = _restored(path)
    except BboltError:
        return False
    assert first.store.task_bytes == count_totals(TaskRows(first.store)).bytes
    await save(first.store, path)
    second = _restored(path)
    assert second.store.current_revision == first.store.current_revision
    if not has_messages:  # a restore does not check that topic messages agree with the keys
        assert (await range_(second.store, EVERY_KEY)).kvs == (await range_(first.store, EVERY_KEY)).kvs
    await second.apply(pb.PutRequest(key=b"a"))
    return True
