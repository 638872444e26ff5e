"""A prefix's recorded usage matches a recount, and a request is refused exactly when it would exceed a quota."""

from collections.abc import AsyncIterator
from pathlib import Path
from random import Random

import pytest
from google.protobuf.message import Message

from kvstore import errors
from kvstore.common import levels
from kvstore.errors import KvError
from kvstore.operations.consistency.task_hashes import hash_tasks
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import FeatureLevel, HistoryCommand
from kvstore.pb.keys_pb2 import IncrementRequest, KeysExpiry, KeysOp, KeysPutRequest, KeysTxnRequest
from kvstore.pb.quota_pb2 import PrefixQuota, QuotaCommand, RemoveQuotaRequest, SetQuotaRequest, UserQuota
from kvstore.pb.tasks_pb2 import Task, TaskCommand, TaskCompleteRequest, TaskSubmitRequest, TaskWorkRequest
from kvstore.store.state import quota_commands
from kvstore.store.state.applier import AppliedResult, Result
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc import deletes
from kvstore.store.state.mvcc.store import MvccStore
from tests.kvstore.operations.backup.files import save
from tests.kvstore.operations.backup.loading import load_into_folder
from tests.kvstore.store.state import support, workload
from tests.kvstore.store.state.recount import assert_exact, recount
from tests.kvstore.store.state.support import State, entry, state_hash
from tests.support.seed import tiered

PREFIXES = [b"", b"a", b"a\0", b"b", b"\xff"]
LEVEL = FeatureLevel(level=levels.WRITES)
SECOND = 10**9


@pytest.fixture
async def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[State]:
    monkeypatch.setitem(support.OPS, KeysOp, Op.KEYS)
    monkeypatch.setitem(support.OPS, KeysExpiry, Op.KEYS_EXPIRY)
    state = State(tmp_path / "state")
    await state.apply(LEVEL)
    yield state
    state.close()


def quota(prefix: bytes, **limits: int) -> QuotaCommand:
    return QuotaCommand(set=SetQuotaRequest(prefix=PrefixQuota(prefix=prefix, **limits)))


def put(key: bytes, value: bytes = b"") -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value))


def is_refused(result: Result) -> bool:
    return isinstance(result, KvError) and result.message.startswith(errors.QUOTA_EXCEEDED)


def a_keys_op(rng: Random) -> KeysOp:
    key, other = rng.sample(workload.KEYS, 2)
    ttl_ms = rng.choice([1000, 5000])
    write = rng.choice(
        [
            KeysOp(request_put=KeysPutRequest(key=key, value=b"99", ttl_ms=ttl_ms)),
            KeysOp(request_increment=IncrementRequest(key=key, by=rng.choice([1, -1, 10**15]), ttl_ms=ttl_ms)),
        ]
    )
    delete = KeysOp(request_delete_range=pb.DeleteRangeRequest(key=other))
    return rng.choice([write, KeysOp(request_txn=KeysTxnRequest(success=[delete, write]))])


def a_request(rng: Random, store: MvccStore) -> Message:
    prefix = rng.choice(PREFIXES)
    chance = rng.random()
    if chance < 0.06:
        return quota(prefix, max_keys=rng.choice([0, 1, 2, 4]), max_bytes=rng.choice([0, 10, 200, 500]))
    if chance < 0.08:
        return QuotaCommand(remove=RemoveQuotaRequest(prefix=prefix))
    if chance < 0.2:
        return QuotaCommand(count=prefix)
    if chance < 0.22:
        return KeysExpiry(limit=2)
    if chance < 0.45:
        return a_keys_op(rng)
    return workload.a_write(rng, store.current_revision, store.compact_revision)


@pytest.mark.slow
@pytest.mark.parametrize("seed", tiered(range(12), in_ci=2))
async def test_random_requests_keep_usage_exact_and_are_refused_only_over_quota(
    state: State, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(quota_commands, "STEP_KEYS", 2)
    monkeypatch.setattr(deletes, "BIG_DELETE", 1 if seed % 2 else 10_000)
    rng = Random(seed)
    store = state.store
    log = [entry(1, 1, [LEVEL])]

    async def apply(*requests: Message) -> Result:
        log.append(entry(store.applied_index + 1, state.sequence + 1, requests, time=state.time))
        return (await state.apply(*requests))[-1]

    refusals = 0
    for step in range(1, 700):
        state.time, request = step * SECOND // 4, a_request(rng, store)
        limits = {prefix: (one.max_keys, one.max_bytes) for prefix, one in store.quotas.prefixes.items()}
        counting = [prefix for prefix, one in store.quotas.prefixes.items() if one.HasField("uncounted")]
        before = {prefix: recount(store, prefix) for prefix in limits}
        revision = store.current_revision
        was_refused = is_refused(await apply(request))
        if was_refused:  # apply the request without limits, to see whether it would have exceeded one
            refusals += 1
            assert store.current_revision == revision
            assert before == {prefix: recount(store, prefix) for prefix in limits}
            lifted = [quota(prefix, max_keys=0, max_bytes=0) for prefix in limits]
            restored = [quota(prefix, max_keys=keys, max_bytes=size) for prefix, (keys, size) in limits.items()]
            await apply(*lifted, request, *restored)
        exceeded = [
            prefix
            for prefix in limits
            for old, new, limit in zip(before[prefix], recount(store, prefix), limits[prefix], strict=True)
            if new > old and 0 < limit < new
        ]
        assert exceeded if was_refused else set(exceeded) <= set(counting), request
        assert_exact(store)
    assert refusals > 10

    follower = State(tmp_path / "follower", member=99)
    while log:  # replay the log in different groups, with restarts between them
        count = rng.randint(1, 200)
        await follower.feed(log[:count])
        del log[:count]
        await follower.store.flush()
        follower.close()
        follower = State(tmp_path / "follower", member=99)
    assert state_hash(follower.store) == state_hash(store)
    assert follower.store.quotas.prefixes == store.quotas.prefixes
    follower.close()


async def test_the_error_names_the_prefix_and_the_limit(state: State) -> None:
    await state.apply(quota(b"a/", max_bytes=20), quota(b"a/\xff", max_keys=1))
    keys = (b"a/\xff1", b"a/\xff2", b"a/" + b"x" * 20, b"b" * 30)
    _, inner, outer, elsewhere = await state.apply(*[pb.PutRequest(key=key, value=b"v") for key in keys])
    assert inner == errors.quota_exceeded('prefix "a/\\xff" may hold 1 keys; delete keys, or raise the quota')
    assert outer == errors.quota_exceeded('prefix "a/" may hold 20 bytes; delete keys, or raise the quota')
    assert isinstance(elsewhere, AppliedResult)
    assert errors.retry_after(errors.quota_exceeded(": retry after 5 ms").message) is None


async def test_a_large_prefix_is_counted_in_steps(state: State) -> None:
    await state.apply(*[pb.PutRequest(key=b"k/%04d" % number) for number in range(2500)])
    await state.apply(quota(b"k/", max_keys=900))
    assert state.store.quotas.prefixes[b"k/"].used_keys == quota_commands.STEP_KEYS
    assert is_refused((await state.apply(pb.PutRequest(key=b"k/new")))[0]), "the keys counted so far are too many"
    for _ in range(2):
        assert state.store.quotas.prefixes[b"k/"].HasField("uncounted")
        await state.apply(QuotaCommand(count=b"k/"))
    assert not state.store.quotas.prefixes[b"k/"].HasField("uncounted")
    assert_exact(state.store)


async def test_a_refused_completion_leaves_the_task_running(state: State) -> None:
    await state.apply(quota(b"k", max_keys=1), pb.LeaseGrantRequest(ID=5, TTL=60))
    await state.apply(TaskCommand(work=TaskWorkRequest(worker=5, queues=["q"], capacity=1)))
    await state.apply(TaskCommand(submit=TaskSubmitRequest(tasks=[Task(id="t", queue="q")])))
    [token] = state.applier.queues.ledger.running

    def complete(*keys: bytes) -> TaskCommand:
        txn = pb.TxnRequest(success=[put(key) for key in keys])
        return TaskCommand(complete=TaskCompleteRequest(id="t", token=token, txn=txn))

    refused, accepted = await state.apply(complete(b"k1", b"k2"), complete(b"k1"))
    assert is_refused(refused)
    assert isinstance(accepted, AppliedResult)
    assert state.store.quotas.prefixes[b"k"].used_keys == 1


async def test_invalid_commands_change_nothing(state: State, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quota_commands, "QUOTAS_MAX", 1)
    unknown = QuotaCommand(set=SetQuotaRequest(user=UserQuota(user="nobody", max_watches=1)))
    results = await state.apply(quota(b"a"), quota(b"b"), quota(bytes(257)), unknown, QuotaCommand(remove={}))
    assert results[1:] == [
        quota_commands.TOO_MANY_QUOTAS,
        quota_commands.PREFIX_TOO_LONG,
        errors.USER_NOT_FOUND,
        quota_commands.NO_SUBJECT,
    ]
    assert (list(state.store.quotas.prefixes), state.store.quotas.users) == ([b"a"], {})
    old = State(tmp_path / "old")
    assert await old.apply(FeatureLevel(level=levels.DELIVERY), quota(b"a")) == [
        AppliedResult(1, b""),
        quota_commands.FEATURE_LEVEL_TOO_LOW,
    ]
    old.close()


async def test_snapshot_file_keeps_quota_limits_and_usage_is_recounted(state: State, tmp_path: Path) -> None:
    everyone = QuotaCommand(set=SetQuotaRequest(user=UserQuota(user="*", max_watches=3)))
    await state.apply(quota(b"k", max_keys=1), everyone, pb.PutRequest(key=b"k1", value=b"v"))
    await save(state.store, tmp_path / "file")
    load_into_folder(tmp_path / "file", tmp_path / "restored")
    restored = State(tmp_path / "restored")
    _, refused = await restored.apply(QuotaCommand(count=b"k"), pb.PutRequest(key=b"k2"))
    assert is_refused(refused)
    assert restored.store.quotas.users == state.store.quotas.users
    assert_exact(restored.store)
    restored.close()


async def test_the_corruption_check_covers_quotas(state: State) -> None:
    hashes = set()
    for request in (quota(b"k"), quota(b"k", max_keys=5), pb.PutRequest(key=b"k")):
        await state.apply(request)
        with state.store.view() as view:
            hashes.add(await hash_tasks(view))
    assert len(hashes) == 3


async def test_backlog_quotas_and_topic_limits_require_their_feature_level(state: State) -> None:
    prefix = b"kvstore/topics/a/"
    commands = [
        QuotaCommand(backlogs=[{"prefix": prefix, "backlog_bytes": 500}]),
        QuotaCommand(set={"topic": {"topic": "a", "max_messages": 1}}),
        HistoryCommand(forget_by_key={"topics": [{"prefix": prefix, "revision": 2}]}),
    ]
    await state.apply(quota(prefix, max_bytes=100))
    for is_enabled in (False, True):
        for command in commands:
            await state.apply(command)
        assert [bool(state.store.history.topics), bool(state.store.horizon.topics)] == [is_enabled] * 2
        await state.apply(pb.PutRequest(key=prefix))
        assert state.store.current_revision == 2  # the second put is refused
        await state.apply(FeatureLevel(level=levels.TRANSACTIONS))


async def test_snapshot_file_keeps_topic_limits_and_their_feature_level(state: State, tmp_path: Path) -> None:
    await state.apply(FeatureLevel(level=levels.TRANSACTIONS))
    await state.apply(QuotaCommand(set={"topic": {"topic": "a", "max_messages": 1}}))
    for _ in range(3):
        await state.apply(pb.PutRequest(key=b"kvstore/topics/a/"))
    await state.apply(pb.CompactionRequest(revision=3))
    await state.apply(HistoryCommand(prune_dropped={"keys": [b"kvstore/topics/a/"], "revisions": [4]}))
    await save(state.store, tmp_path / "file")
    load_into_folder(tmp_path / "file", tmp_path / "restored")
    restored = State(tmp_path / "restored")
    assert (restored.store.horizon.highest(), restored.store.pruned.highest()) == (0, 3)
    assert restored.store.history.topics[0].max_messages == 1
    assert restored.store.feature_level == levels.TRANSACTIONS
    restored.close()
