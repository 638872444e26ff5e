"""Tests that apply's shortcuts match the general path, and that a txn has the same effect in any kind of request."""

from functools import partial
from random import Random

import pytest

from kvstore.client import txn
from kvstore.client.commits import txn_field
from kvstore.common import levels
from kvstore.common.transactions import txn_of
from kvstore.errors import AUTH_OLD_REVISION, PERMISSION_DENIED, USER_EMPTY, KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.pb.keys_pb2 import KeysExpiry, KeysOp, KeysTxnRequest
from kvstore.pb.quota_pb2 import QuotaCommand
from kvstore.pb.tasks_pb2 import JournalEntry, Task, TaskCommand
from kvstore.store.state.apply import shortcuts
from kvstore.store.state.command import Op, encode_batch, encode_request
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import field
from kvstore.store.state.receipts import OPAQUE
from tests.kvstore.store.state.support import MEMBER, OPS, Entry, State, state_hash
from tests.support.seed import tries_all

KEYS = ["a", "b", "c", "q/a", "q/b", "q/c"]
SEEDS = range(100 if tries_all() else 2)
ENTRIES = 300
LEASE = 1
# Each user's permission and the end of the keys that it covers. The keys of the queues begin with "kvstore/".
USERS = {"ann": ("READWRITE", b"z"), "bob": ("READWRITE", b"c"), "reader": ("READ", b"z"), "writer": ("WRITE", b"z")}


def operation(rng):
    key = rng.choice(KEYS)
    value = rng.choice(["1", "1", "text"])
    ttl = rng.choice([0.1, 0.5, 5])
    unchanged = [txn.mod_revision(key).equals(0)]
    return rng.choice(
        [
            *[txn.put(key, value)] * 3,
            *[txn.txn(unchanged, [txn.put(key, value)], [txn.get(key)])] * 2,
            txn.txn([txn.value(key).equals("1")], [txn.put(rng.choice(KEYS), value)]),
            txn.txn([txn.value(key).equals("1")], [txn.delete(key, prev_kv=rng.random() < 0.2)], [txn.get(key)]),
            txn.txn(unchanged, [txn.delete(rng.choice(["", *KEYS]))], [txn.delete(key, from_key=rng.random() < 0.2)]),
            txn.put(key, value, ttl=ttl, prev_kv=rng.random() < 0.2),
            txn.put(key, value, keep_ttl=True),
            txn.put(key, value, lease=rng.choice([LEASE, 2])),
            txn.put(key, ignore_value=True),
            txn.increment(key, maximum=3, ttl=ttl),
            txn.expire(key, rng.choice([ttl, None])),
            txn.delete(key, from_key=rng.random() < 0.2),
            txn.txn(unchanged, [txn.increment(key)], [txn.delete(key), txn.message("t", value)]),
            txn.put(""),
        ]
    )


def alone(op, _):
    return op if isinstance(op, txn.Request) else txn.txn(then=[op]).success[0]


def in_keys_txn(op, _):
    return KeysOp(request_txn=KeysTxnRequest.FromString(txn.txn(then=[op]).SerializeToString()))


def in_submission(op, _):
    return TaskCommand(submit={"tasks": [Task(id="t")], "skip_duplicates": True, **txn_field(txn.txn(then=[op]))})


def in_completion(op, attempts):
    attempt = attempts.pop()
    return TaskCommand(complete={"id": attempt.task_id, "token": attempt.number, **txn_field(txn.txn(then=[op]))})


def in_append(op, attempts):
    command = in_completion(op, attempts)
    command.complete.checkpoint.entry.MergeFrom(JournalEntry(kind=JournalEntry.STEP, key="step"))
    return command


async def enable_auth(state):
    requests = []
    for name, (kind, end) in (USERS | {"root": ("READ", b"b")}).items():
        permission = {"permType": kind, "key": b"a", "range_end": end}
        requests += [
            (Op.AUTH_USER_ADD, pb.AuthUserAddRequest(name=name, options={"no_password": True})),
            (Op.AUTH_ROLE_ADD, pb.AuthRoleAddRequest(name=name)),
            (Op.AUTH_ROLE_GRANT_PERMISSION, pb.AuthRoleGrantPermissionRequest(name=name, perm=permission)),
            (Op.AUTH_USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user=name, role=name)),
        ]
    requests.append((Op.AUTH_ENABLE, pb.AuthEnableRequest()))
    encoded = [encode_request(op, one.SerializeToString(), 1, 1, at) for at, (op, one) in enumerate(requests, 1)]
    await state.feed([Entry(state.store.applied_index + 1, encode_batch(1, encoded))])
    assert state.store.auth.enabled


def some_identity(rng, revision):
    """Return a user who is allowed, denied, unknown, stale or missing."""
    others = [*[(name, revision) for name in (*USERS, "root", "nobody")], ("ann", revision - 1), ("", 0)]
    return ("ann", revision) if rng.random() < 0.5 else rng.choice(others)


async def run(path, seed, carry, level=levels.NEWEST, events_min=ENTRIES / 3, has_users=False):
    """Apply a seed's random operations. Return the results, events, key-related rows and a hash of all rows."""
    state = State(path)
    rng = Random(seed)
    quota = QuotaCommand(set={"prefix": {"prefix": b"q/", "max_keys": 2, "max_bytes": 12}})
    await state.apply(FeatureLevel(level=level), pb.LeaseGrantRequest(ID=LEASE, TTL=100))
    tasks = [Task(id=str(number), queue="w", is_workflow="append" in carry.__name__) for number in range(3 * ENTRIES)]
    worker = {"worker": LEASE, "queues": ["w"], "capacity": len(tasks)}
    await state.apply(quota, TaskCommand(submit={"tasks": tasks}), TaskCommand(work=worker))
    attempts = list(state.applier.queues.ledger.running.values())
    if has_users:
        await enable_auth(state)
    for number in range(1, ENTRIES):
        encoded = []
        for _ in range(rng.choice([1, 1, 3])):
            request = carry(operation(rng), attempts) if rng.random() < 0.95 else KeysExpiry(limit=2)
            tag = bytes(8) + OPAQUE + b"%d" % rng.randrange(200) if rng.random() < 0.3 else b""
            state.sequence += 1
            raw = request.SerializeToString()
            who = some_identity(rng, state.store.auth.revision) if has_users else ()
            encoded.append(encode_request(OPS[type(request)], raw, MEMBER, 1, state.sequence, *who, tag=tag))
        await state.feed([Entry(state.store.applied_index + 1, encode_batch(number * 50_000_000, encoded))])
    events = [(one.revision, [(event.event, event.prev) for event in one.events]) for one in state.sinks.revisions]
    kinds = (schema.LATEST, schema.EVENT, schema.RECORD, schema.TTL, schema.TTL_RECORD, schema.QUOTA)
    rows = [state.store.scan(kind, schema.after(kind)).rest() for kind in kinds]
    found = list(state.sinks.answers.values()), events, rows, state_hash(state.store)
    state.close()
    assert len(events) > events_min
    return found


async def check_shortcuts(tmp_path, monkeypatch, run_in):
    """Compare a run with shortcuts to one without. Returns its results, and the users whose requests took each."""
    taken = set()
    try_request = shortcuts.try_request

    def noting_request(group, tasks, request, answer):
        if result := try_request(group, tasks, request, answer):
            taken.add((request.WhichOneof("op"), request.user))
        return result

    monkeypatch.setattr(shortcuts, "try_request", noting_request)
    fast = await run_in(tmp_path / "fast")
    monkeypatch.setattr(shortcuts, "try_request", lambda *_: None)
    assert await run_in(tmp_path / "general") == fast
    return fast[0], taken


@pytest.mark.slow
@pytest.mark.parametrize("has_users", [False, True])
@pytest.mark.parametrize("level", range(levels.NEWEST + 1))
@pytest.mark.parametrize("seed", SEEDS if tries_all() else [0])
async def test_shortcuts_give_the_same_result_as_the_general_path(tmp_path, monkeypatch, seed, level, has_users):
    def alone_or_task(op, attempts):
        """Some requests submit or complete a task. Its id may be taken in either queue, and its attempt stale."""
        attempt = attempts.pop()
        rng = Random(f"{seed} {attempt.task_id}")
        if rng.random() < 0.1:
            return TaskCommand(complete={"id": attempt.task_id, "token": attempt.number + (rng.random() < 0.1)})
        if rng.random() < 0.2:
            id_ = rng.choice([attempt.task_id, f"new {rng.randrange(9)}", f"new {attempt.task_id}"])
            return TaskCommand(submit={"tasks": [Task(id=id_, queue=rng.choice("wx"))]})
        return alone(op, attempts)

    run_in = partial(run, seed=seed, carry=alone_or_task, level=level, events_min=30, has_users=has_users)
    results, taken = await check_shortcuts(tmp_path, monkeypatch, run_in)
    assert {(kind, "ann" * has_users) for kind in ("put", "txn", "task")} <= taken
    assert ("keys", "ann" * has_users) in taken or level < levels.WRITES
    assert not has_users or all(error in results for error in (PERMISSION_DENIED, AUTH_OLD_REVISION, USER_EMPTY))


@pytest.mark.slow
@pytest.mark.parametrize("has_users", [False, True])
@pytest.mark.parametrize("level", range(levels.WORKFLOWS, levels.NEWEST + 1))
async def test_a_step_without_writes_has_the_same_result_on_the_general_path(tmp_path, monkeypatch, level, has_users):
    def in_some_append(op, attempts):
        """Half of the steps have no writes. Some of those are repeats, or come from a stale attempt."""
        if rng.random() < 0.5:
            return in_append(op, attempts)
        attempt = rng.choice(attempts[:5])
        entry = {"kind": JournalEntry.STEP, "key": str(rng.randrange(9))}
        wanted = {"entry": entry, "is_status": rng.random() < 0.2, "received_signals": rng.randrange(2)}
        token = attempt.number + (rng.random() < 0.1)
        return TaskCommand(complete={"id": attempt.task_id, "token": token, "checkpoint": wanted})

    def run_in(path):
        rng.seed(1)
        return run(path, 1, in_some_append, level, events_min=1, has_users=has_users)

    rng = Random()
    _, taken = await check_shortcuts(tmp_path, monkeypatch, run_in)
    assert ("task", "ann" * has_users) in taken


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
async def test_operation_has_the_same_effect_in_every_kind_of_request(tmp_path, seed):
    found = []
    for carry in (alone, in_keys_txn, in_submission, in_completion, in_append):
        results, events, rows, _ = await run(tmp_path / carry.__name__, seed, carry)
        found.append(([one if isinstance(one, KvError) else one.revision for one in results], events, rows))
        assert found[-1] == found[0], carry.__name__


async def test_keys_txn_of_a_task_is_ignored_below_feature_level_4(tmp_path):
    """Older members ignore the field `keys_txn`, and all members must reach the same state."""
    state = State(tmp_path)
    await state.apply(FeatureLevel(level=levels.WRITES))
    request = in_submission(txn.increment("a"), [])
    assert isinstance(txn_of(request), KeysTxnRequest)
    await state.apply(request)
    assert state.store.get_latest(b"a") is None
    assert state.applier.queues.lifecycle.has_task("t")
    state.close()


SUBMISSION = TaskCommand(submit={"tasks": [Task(id="t")], "txn": txn.txn(then=[txn.put("a")])}).submit


@pytest.mark.parametrize(
    ("op", "tag", "known", "new"),
    [
        (Op.TASK, b"\x0a", SUBMISSION.SerializeToString(), field(b"\x7a", b"not a txn")),
        (Op.TASK, b"\x4a", field(b"\x0a", field(b"\x0a", b"nightly")), field(b"\x12", b"\xff")),
        (Op.QUOTA, b"\x0a", field(b"\x0a", field(b"\x0a", b"q/")), field(b"\x1a", field(b"\x0a", b"topic"))),
        (Op.ACK, b"\x0a", field(b"\x0a", b"t"), field(b"\x7a", b"not a txn")),
    ],
    ids=["keys_txn", "owner", "topic", "ack"],
)
async def test_new_field_does_not_change_parsing_below_feature_level_4(tmp_path, op, tag, known, new):
    hashes = set()
    for raw in (known, known + new):
        state = State(tmp_path / str(len(raw)))
        await state.apply(FeatureLevel(level=levels.WRITES))
        await state.feed([Entry(2, encode_batch(5000, [encode_request(op, field(tag, raw), MEMBER, 1, 2)]))])
        hashes.add(state_hash(state.store))
        state.close()
    assert len(hashes) == 1
