"""Checks that all responses to clients and watchers are consistent with the log that the members have applied.

Truth replays that log through the reference model of the store's tests. It gives the effect and the expected response
of each request, and the state of every key at every revision. The model has only the raw client's keys, and skips
the revisions that change none of them. These functions compare it with the actual responses:

    check_requests      An acknowledged request took effect once, with that response. A request with an unknown outcome
                        took effect at most once, and a rejected request never.
    check_reads         A read returns the model's state at the revision in its header.
    check_order         The order of revisions agrees with real time.
    check_linearizable  Each key is linearizable, whatever the headers say.
    check_watch_logs    Each watch has the nine properties listed in tests/support/consistency/watches.py.
"""

import asyncio
from collections import defaultdict
from contextlib import suppress
from typing import Any, Final

from grpc.aio import AioRpcError

from kvstore.common.idempotency import RETENTION_MS
from kvstore.errors import COMPACTED, FUTURE_REVISION, LEADER_CHANGED, TIMEOUT, KvError
from kvstore.pb import history_pb2, keys_pb2, kv_pb2
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.history_pb2_grpc import HistoryStub
from kvstore.store.state.command import decode_batch
from raft.testing.loop import SECOND
from raft.types import Entry, EntryKind
from tests.kvstore.store.state.model import Keys, Model
from tests.kvstore.store.state.ttl_model import TtlModel
from tests.sim.member.member import Member
from tests.sim.member.raw.records import Asked
from tests.sim.member.world import World
from tests.support.consistency.checkers import Undecided, _Answers, check_linearizable
from tests.support.consistency.history import HIGH, LOW, Outcome
from tests.support.consistency.watches import check_watch_logs

_WRITES: Final = ("Put", "DeleteRange", "Compact", "Increment", "Expire", "Submit")
_SHARED: Final = ("compaction", "lease_grant", "lease_revoke", "keys_expiry")  # these name no key
KEY_AT: Final = 12  # the offset of the idempotency key in an idempotency tag


class Truth:
    """The result of replaying the committed log."""

    def __init__(self, log: dict[int, Entry], is_raw: dict[int, bool]) -> None:
        self._is_raw = is_raw
        self.compactions: list[tuple[int, int]] = []  # the revision and the log index of each
        self.complaints: list[str] = []
        self.model = TtlModel()
        self.done: dict[str, list[Any]] = defaultdict(list)  # request ID: its result, each time it took effect
        self.origin: dict[int, str] = {}  # revision -> request id
        self.granted: set[int] = set()
        # By lease: each time it was revoked or expired, as (log index, whether it expired)
        self.lease_ends: dict[int, list[tuple[int, bool]]] = defaultdict(list)
        self.requests = 0
        self.repeated = 0
        self.stale_revokes = 0
        self.repeated_keys = 0
        self._keys: set[str] = set()
        self._time = 0
        seen: dict[int, tuple[int, int]] = {}
        indexes = sorted(log)
        missing = [index for index in range(1, len(indexes)) if index not in log]
        if missing:
            self.complaints.append(f"nobody applied the entries {missing[:5]}")
        for index in indexes:
            if log[index].kind == EntryKind.COMMAND:
                batch = decode_batch(log[index].data)
                self._time = self.model.now = max(self._time, batch.time)
                for request in batch.requests:
                    self._add(request, seen, log[index])
        self._skip_foreign_revisions()

    def _skip_foreign_revisions(self) -> None:
        model = self.model
        while not self._is_raw.get(model.revision + 1, True):
            model.past[model.revision + 1] = model.past[model.revision]
            model.revision += 1

    def is_same_state(self, earlier: int, later: int) -> bool:
        """A request that changes nothing may have come before the foreign revisions that the model has skipped."""
        return earlier <= later and not any(revision in self.model.events for revision in range(earlier + 1, later + 1))

    def _add(self, request: Any, seen: dict[int, tuple[int, int]], entry: Entry) -> None:
        self.requests += 1
        identity = (request.boot, request.sequence)
        if identity <= seen.get(request.member, (0, 0)):
            self.repeated += 1
            return
        seen[request.member] = identity
        op = request.WhichOneof("op")
        if op not in _SHARED and LOW not in request.SerializeToString():
            return
        self._skip_foreign_revisions()
        key = request.idempotency_tag[KEY_AT:].decode()
        if key and not self._is_new(key):
            return
        request_id = request.request_id or key or _value_of(request)
        if op == "lease_grant":
            self._grant(request.lease_grant)
        elif op == "lease_revoke":
            self._revoke(request.lease_revoke, entry)
        elif op == "keys_expiry":
            self.model.apply(request.keys_expiry)
        # The txn applies even if a submitted task is a duplicate, since duplicates are only skipped.
        elif request.task.submit.HasField("keys_txn"):
            request = type(request)(keys={"request_txn": request.task.submit.keys_txn})
            op = "keys"
        if op not in ("put", "delete_range", "txn", "compaction", "keys"):
            return
        before = self.model.revision
        answer: Any
        try:
            answer = self.model.apply(getattr(request, op))
        except KvError as error:
            answer = error
        if op == "compaction":
            self.compactions.append((request.compaction.revision, entry.index))
        if op != "compaction" or request.request_id:  # others compact too
            self.done[request_id].append(answer)
        if self.model.revision > before:
            self.origin[self.model.revision] = request_id

    def _is_new(self, key: str) -> bool:
        """Return whether a request with this idempotency key takes effect. The model never prunes a key."""
        if key[0] == "@" and abs(int(key[1:13], 16) // RETENTION_MS - self._time // (RETENTION_MS * 1_000_000)) > 1:
            return False
        if key in self._keys:
            self.repeated_keys += 1
            return False
        self._keys.add(key)
        return True

    def _grant(self, request: pb.LeaseGrantRequest) -> None:
        with suppress(KvError):
            self.model.apply(request)
            self.granted.add(request.ID)

    def _revoke(self, revoke: Any, entry: Entry) -> None:
        """Apply a revocation. An expiry is ignored unless it is logged in the term in which it was proposed (S-58)."""
        if revoke.term and revoke.term != entry.term:
            self.stale_revokes += 1
            return
        for lease in revoke.ids:
            self._skip_foreign_revisions()
            with suppress(KvError):
                self.model.apply(pb.LeaseRevokeRequest(ID=lease))
                self.lease_ends[lease].append((entry.index, bool(revoke.term)))

    @property
    def last_revision(self) -> int:
        return self.model.revision

    def events_of(self, revision: int) -> list[kv_pb2.Event]:
        return self.model.events.get(revision, [])

    def key_at(self, key: bytes, revision: int) -> kv_pb2.KeyValue | None:
        return self.at(revision).get(key)

    def at(self, revision: int) -> Keys:
        return self.model.past[min(revision, self.model.revision)]


def _value_of(request: Any) -> str:
    """Identify a Kubernetes-style txn, which has no request ID, by the value that it puts."""
    return str(request.txn.success[0].request_put.value.decode()) if request.txn.success else ""


def check_requests(operations: list[Asked], truth: Truth) -> list[str]:
    complaints = list(truth.complaints)
    for asked in operations:
        done = truth.done.get(asked.request_id, [])
        if len(done) > 1:
            complaints.append(f"write {asked.request_id} was applied {len(done)} times\n{asked}")
        if asked.outcome is Outcome.FAILED:
            if done and done[-1] != asked.error:
                complaints.append(f"write {asked.request_id} was refused, but is in the log\n{done[-1]}: {asked}")
        elif asked.outcome is Outcome.OK and _is_write(asked):
            if not done:
                complaints.append(f"write {asked.request_id} was acknowledged, and is lost\n{asked}")
            elif isinstance(done[-1], KvError) or _bare(done[-1]) != _bare(asked.response):
                complaints.append(f"write {asked.request_id} got a wrong response\nnot {done[-1]}: {asked}")
            elif asked.method != "Compact" and not truth.is_same_state(asked.revision, done[-1].header.revision):
                complaints.append(f"write {asked.request_id} got a wrong revision\nnot {done[-1].header}: {asked}")
    known = {asked.request_id for asked in operations}
    strangers = [request_id for request_id in truth.done if request_id not in known]
    if strangers:
        complaints.append(f"the log has writes that no client has sent\n{strangers[:5]}")
    return complaints


def _is_write(asked: Asked) -> bool:
    if asked.method == "Txn":
        return asked.kind != "read txn"
    return asked.method in _WRITES


def _bare(response: Any) -> Any:
    """Return a copy of the response without its header, and without the headers of nested txn responses."""
    response = getattr(response, "keys_txn", response)
    copy = type(response)()
    copy.CopyFrom(response)
    copy.ClearField("header")
    if isinstance(copy, pb.TxnResponse | keys_pb2.KeysTxnResponse):
        for part in copy.responses:
            kind = part.WhichOneof("response")
            bare = _bare(getattr(part, kind))
            getattr(part, kind).CopyFrom(bare)
    return copy


def check_reads(operations: list[Asked], truth: Truth) -> list[str]:
    complaints = []
    model = truth.model
    compacted = model.compacted
    model.compacted = 0
    hashes: dict[tuple[int, int], Asked] = {}
    for asked in operations:
        if asked.outcome is not Outcome.OK:
            continue
        revision = asked.revision
        if revision > model.revision:
            complaints.append(f"a response has a revision beyond the last one, {model.revision}\n{asked}")
        elif asked.method == "Range":
            request = pb.RangeRequest()
            request.CopyFrom(asked.request)
            if request.revision > revision:
                complaints.append(f"a response's header is older than its data\n{asked}")
                continue
            request.revision = request.revision or revision
            expected = model.range(request)
            if _bare(expected) != _bare(asked.response):
                complaints.append(f"a read has not returned the state at its revision\nnot {expected}: {asked}")
        elif asked.kind == "read txn":
            expected_txn = _txn_at(model, asked.request, revision)
            if _bare(expected_txn) != _bare(asked.response):
                complaints.append(f"a txn has not read the state at its revision\nnot {expected_txn}: {asked}")
        elif asked.method == "HashKV":
            key = (asked.response.hash_revision, asked.response.compact_revision)
            other = hashes.setdefault(key, asked)
            if other.response.hash != asked.response.hash:
                complaints.append(f"two hashes of revision {key[0]} differ\n{other} {asked}")
    model.compacted = compacted
    return complaints


def _txn_at(model: Model, request: pb.TxnRequest, revision: int) -> pb.TxnResponse:
    keys = model.keys
    newest = model.revision
    model.keys = model.past[revision]
    model.revision = revision
    model.changes = []
    try:
        return model.txn(request)
    finally:
        model.keys = keys
        model.revision = newest


def check_read_errors(operations: list[Asked], truth: Truth, applied_at: dict[int, int]) -> list[str]:
    """Check read errors.

    "compacted" is valid only if a compaction was applied. "future revision" is valid only if no client has seen the
    revision yet.
    """
    complaints = []
    answers = _Answers([one for one in operations if one.outcome is Outcome.OK])
    for asked in operations:
        if asked.method != "Range" or asked.error is None:
            continue
        revision = asked.request.revision
        if asked.error == COMPACTED and not any(
            to > revision and applied_at[index] / SECOND <= asked.returned for to, index in truth.compactions
        ):
            complaints.append(f"a read was refused as compacted, although its revision was not\n{asked}")
        newest = answers.newest_before(asked.invoked)
        if asked.error == FUTURE_REVISION and not asked.request.serializable and revision <= newest:
            complaints.append(f"a read was refused as in the future, after a response with revision {newest}\n{asked}")
    return complaints


def check_order(operations: list[Asked], truth: Truth) -> list[str]:
    complaints = []
    done = [one for one in operations if one.outcome is Outcome.OK and one.revision]
    answers = _Answers(done)
    by_id = {one.request_id: one for one in operations}
    for asked in done:
        unbounded = asked.stale and not asked.age_max
        newest = 0 if unbounded else answers.newest_before(asked.invoked - asked.age_max)
        own = truth.origin.get(asked.revision) == asked.request_id
        if asked.revision < newest or (own and asked.revision == newest):
            complaints.append(f"a response is stale: revision {newest} was known before its request\n{asked}")
        origin = by_id.get(truth.origin.get(asked.revision, ""))
        if origin is not None and origin.invoked > asked.returned:
            complaints.append(f"a response has revision {asked.revision}, whose write was sent later\n{asked}")
    return complaints


async def check_run(world: World) -> None:
    """Make all checks. Every member has applied the whole log."""
    truth = Truth(world.log, world.is_raw)
    operations: list[Asked] = world.history.operations
    for member in world.members:
        _check_store(world, member, truth.model)
    world.complain(*check_requests(operations, truth), *check_reads(operations, truth), *check_order(operations, truth))
    world.complain(*check_read_errors(operations, truth, world.applied_at))
    for details in check_watch_logs(world.watches, truth, truth.model.compacted):
        world.complain(f"a watch has not got exactly its events\n{details}")
    world.history.operations = [
        one for one in operations if not (one.kind == "bad" or (one.outcome is Outcome.UNKNOWN and not one.wrote))
    ]
    try:
        for details in check_linearizable(world.history):
            world.complain(f"a key is not linearizable\n{details}")
    except Undecided as undecided:
        world.complain(f"the check of linearizability has not finished\n{undecided}")
    _mark_history(world, operations, truth)
    for member in world.members:
        await _check_history(world, member, truth.model)


def _check_store(world: World, member: Member, model: Model) -> None:
    store = member.server.store
    revisions = store.current_revision, store.compact_revision
    if revisions != (model.revision, model.compacted):
        world.complain(
            f"{member.name} has other revisions than its log gives\n{revisions}, not {model.revision, model.compacted}"
        )
    for key, kv in model.keys.items():
        if kv_pb2.KeyValue.FromString(store.get_latest(key) or b"") != kv:
            world.complain(
                f"{member.name} has another value of {key!r} than its log gives\n{store.get_latest(key)!r}, not {kv}"
            )


async def _check_history(world: World, member: Member, model: Model) -> None:
    request = history_pb2.ReadHistoryRequest(key=LOW, range_end=HIGH)
    pages = None
    while pages is None:
        with suppress(AioRpcError):  # the leadership may move, or pruning may overtake the read
            pages = [page async for page in HistoryStub(member.link.channel()).Read(request)]
        if member.server.peers.is_learner:
            return
        await asyncio.sleep(0.1)
    kept = range(member.server.store.first_prunable_revision, model.revision + 1)
    events = [kv_pb2.Event(type=one.event.type, kv=one.event.kv) for page in pages for one in page.changes]
    expected = [event for revision in kept for event in model.events.get(revision, [])]
    if [event for event in events if event.kv.mod_revision in kept] != expected:
        world.complain(f"{member.name} has a history of {len(events)} changes, and the model of {len(expected)}")


def _mark_history(world: World, operations: list[Asked], truth: Truth) -> None:
    """Set the coverage marks that can only be derived from the complete history."""
    errors = {
        LEADER_CHANGED: "leader_changed",
        TIMEOUT: "timed_out",
        COMPACTED: "read_compacted",
        FUTURE_REVISION: "read_future",
    }
    for asked in operations:
        if asked.error in errors:
            world.mark(errors[asked.error])  # type: ignore[index]
        if asked.outcome is Outcome.UNKNOWN and asked.wrote:
            world.mark("unknown_done" if truth.done.get(asked.request_id) else "unknown_not_done")
        if asked.outcome is Outcome.FAILED and truth.done.get(asked.request_id):
            world.mark("refused_in_apply")
    world.marks["repeated"] += truth.repeated
    world.marks["key_repeated"] += truth.repeated_keys
    world.marks["stale_revoke"] += truth.stale_revokes
    world.marks["expired_key_replaced"] += truth.model.replaced
    world.marks["lease_expired"] += sum([1 for ends in truth.lease_ends.values() if ends[0][1]])
    commands = sum([1 for entry in world.log.values() if entry.kind == 0])
    if truth.requests > commands:
        world.mark("batched")
    members: set[str] = set()
    for log in world.watches:
        members.add(log.member)
        for response in log.responses:
            if response.compact_revision:
                world.mark("watch_compacted")
            elif response.fragment:
                world.mark("watch_fragment")
            elif not response.events and not response.created and not response.canceled:
                world.mark("watch_progress")
    if len(members) > 1:
        world.mark("watch_resumed")
