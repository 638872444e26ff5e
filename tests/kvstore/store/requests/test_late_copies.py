"""A copy of a keyed write that arrives after later calls has no effect, and gets the outcome of the first copy."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.message_factory import GetMessageClass

from kvstore import errors
from kvstore.common.idempotency import KEY_OUT_OF_TIME, KEY_REUSED, timed_key
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.common.rpc_descriptors import method_descriptor
from kvstore.common.rpcs import KEYED_METHODS, RPCS
from kvstore.pb import tasks_pb2 as pb
from kvstore.queues.services.tasks.completions import Completions
from kvstore.store.state.applier import AppliedResult
from kvstore.store.state.apply import request_applier
from kvstore.store.state.command import Op
from tests.kvstore.store.caller import Caller
from tests.kvstore.store.live import Live, refused

PATHS = {path.rpartition(".")[2]: path for path in RPCS}
SUBSCRIPTION = {"name": "s", "key": b"a"}
QUEUE = SUBSCRIPTION_QUEUE + "s"
TXN = {"success": [{"request_put": {"key": b"a"}}]}
# The fields without which a request is invalid, or is no write.
REQUIRED: dict[str, dict[str, Any]] = {
    "Peers/SetAccess": {"workers_need_write": True},
    **{name: {"key": b"a"} for name in ("KV/Put", "KV/DeleteRange", "Keys/Increment")},
    **{name: {"key": b"a", "ttl_ms": 1} for name in ("Keys/Put", "Keys/Expire")},
    "KV/Txn": TXN,
    "Keys/Txn": TXN,
    "Auth/RoleGrantPermission": {"perm": {"key": b"a"}},
    "History/Erase": {"key": b"a"},
    "History/Budget": {"budget": {}},
    "Tasks/Submit": {"tasks": [{}]},
    "Tasks/CompleteMany": {"attempts": [{}]},
    "Tasks/SetQueue": {"name": "q"},
    "Tasks/SetSchedule": {"schedule": {"name": "daily", "cron": "0 3 * * *"}},
    "Tasks/SetSubscription": {"subscription": SUBSCRIPTION},
    "Tasks/SetOrderedSubscription": {"subscription": SUBSCRIPTION},
    "Tasks/AddDeadLetter": {"name": "s", "place": {"revision": 2}},
}


class Member:
    def __init__(self, live: Live) -> None:
        self.server = live.running[0].server
        self._caller = Caller(live.running[0]._channel)

    async def call(self, method: str, idempotency_key: str = "", /, **fields: Any) -> Any:
        request_type = GetMessageClass(method_descriptor(PATHS[method]).input_type)
        return await self._caller(method, request_type(**fields), idempotency_key)

    async def task_ids(self) -> list[str]:
        return [status.task.id for status in (await self.call("Tasks/List")).tasks]

    async def start(self, *ids: str) -> list[dict[str, Any]]:
        """Submit tasks, assign them to a worker, and return their attempts."""
        await self.call("Tasks/Submit", tasks=[{"id": id_, "queue": "q"} for id_ in ids])
        lease = await self.call("Lease/LeaseGrant", TTL=600)
        work = pb.TaskCommand(work={"worker": lease.ID, "queues": ["q"], "capacity": len(ids)})
        await self.server.replica.propose_one(Op.TASK, work.SerializeToString())
        return [{"id": attempt.task_id, "token": token} for token, attempt in self.server.tasks.ledger.running.items()]

    async def subscribe(self) -> dict[str, Any]:
        """Create an ordered subscription, and return the fields of a dead letter for it."""
        created = await self.call("Tasks/SetOrderedSubscription", subscription=SUBSCRIPTION)
        put = await self.call("KV/Put", key=b"a", value=b"1")
        return {"name": "s", "id": created.subscription.id, "place": {"revision": put.header.revision}}


@pytest.fixture
async def member(tmp_path: Path) -> AsyncIterator[Member]:
    async with Live(tmp_path, 1, auto_compaction_at_quota=False) as live:
        yield Member(live)


async def test_every_rpc_that_is_declared_as_keyed_takes_its_key_to_the_log(member: Member) -> None:
    for method, path in PATHS.items():
        if path in KEYED_METHODS:
            call = member.call(method, timed_key(0, "too old"), **REQUIRED.get(method, {}))
            assert await refused(call) == KEY_OUT_OF_TIME, method


@pytest.mark.parametrize(
    "fields",
    [
        {"tasks": [{"id": "t"}]},
        {"tasks": [{"id": "t"}], "txn": TXN},
        {"tasks": [{"id": "t", "waits_for": 1}, {"id": "u", "then": "t"}]},
        {"tasks": [{"id": "t", "waits_for": 2}, {"id": "u", "then": "t"}], "part": {"group": "g"}},
        {
            "tasks": [{"id": "t", "is_workflow": True}],
            "keys_txn": {"success": [{"request_signal": {"id": "t", "name": "go"}}]},
        },
    ],
    ids=["plain", "txn", "group", "part", "signal"],
)
async def test_late_submission_does_not_undo_a_cancellation(member: Member, fields: dict[str, Any]) -> None:
    first = await member.call("Tasks/Submit", "k", **fields)
    for id_ in await member.task_ids():
        await member.call("Tasks/Cancel", id=id_)
    tasks = await member.call("Tasks/List")
    assert await member.call("Tasks/Submit", "k", **fields) == first
    assert await member.call("Tasks/List") == tasks
    assert member.server.replica.receipts.repeats == 1


async def test_late_cancellation_and_deletion_spare_a_new_task_with_the_same_id(member: Member) -> None:
    for _ in range(2):
        await member.call("Tasks/Submit", tasks=[{"id": "t"}])
        assert (await member.call("Tasks/Cancel", "cancel", id="t")).state == pb.CANCELLED
        await member.call("Tasks/Cancel", "delete", id="t", dismiss=True)
    assert [status.state for status in (await member.call("Tasks/List")).tasks] == [pb.WAITING]


async def test_late_batch_does_not_commit_a_completion_whose_compare_had_failed(member: Member) -> None:
    plain, guarded = await member.start("plain", "guarded")
    guarded["txn"] = {"compare": [{"key": b"a", "version": 1}]}
    first = await member.call("Tasks/CompleteMany", "k", attempts=[plain, guarded])
    assert [attempt.response.completed for attempt in first.attempts] == [True, False]
    await member.call("KV/Put", key=b"a")
    assert await member.call("Tasks/CompleteMany", "k", attempts=[plain, guarded]) == first
    assert await refused(member.call("Tasks/CompleteMany", "k", attempts=[guarded])) == KEY_REUSED
    assert guarded["token"] in member.server.tasks.ledger.running


@pytest.mark.parametrize("error", [errors.LEADER_CHANGED, errors.NO_LEADER])
def test_keyed_batch_has_an_unknown_outcome_if_an_attempt_met_an_outage(error: errors.KvError) -> None:
    results = []
    completions = Completions(2, results.append, has_key=True)
    completions.answer(0, error)
    completions.answer(1, AppliedResult(1, b""))
    assert results == [errors.TIMEOUT]


async def test_late_retention_policy_does_not_replace_a_newer_one(member: Member) -> None:
    await member.call("History/Budget", "k", budget={"bytes": 1000}, unread_bytes=1000)
    await member.call("History/Budget", "later", budget={"bytes": 2000}, unread_bytes=2000)
    report = await member.call("History/Budget", "k", budget={"bytes": 1000}, unread_bytes=1000)
    assert (report.budget.bytes, report.unread_bytes) == (2000, 2000)


@pytest.mark.parametrize("method", ["Tasks/SetSubscription", "Tasks/SetOrderedSubscription"])
async def test_late_definition_does_not_revive_a_subscription(member: Member, method: str) -> None:
    first = await member.call(method, "k", subscription=SUBSCRIPTION)
    await member.call("Tasks/DeleteSubscription", name="s")
    assert await member.call(method, "k", subscription=SUBSCRIPTION) == first
    assert not member.server.tasks.ledger.subscriptions


async def test_late_deletion_spares_a_new_subscription_and_its_dead_letters(member: Member) -> None:
    await member.call("Tasks/AddDeadLetter", **await member.subscribe())
    first = await member.call("Tasks/DeleteSubscription", "k", name="s")
    assert not await member.task_ids()
    await member.call("Tasks/AddDeadLetter", **await member.subscribe())
    assert await member.call("Tasks/DeleteSubscription", "k", name="s") == first
    assert QUEUE in member.server.tasks.ledger.subscriptions
    assert len(await member.task_ids()) == 1


async def test_two_copies_of_a_deletion_may_discard_the_same_dead_letter(member: Member) -> None:
    await member.call("Tasks/AddDeadLetter", **await member.subscribe())
    await asyncio.gather(*[member.call("Tasks/DeleteSubscription", "k", name="s") for _ in range(2)])
    assert not await member.task_ids()


async def test_late_dead_letter_stays_discarded(member: Member) -> None:
    letter = await member.subscribe()
    first = await member.call("Tasks/AddDeadLetter", "k", **letter)
    [id_] = await member.task_ids()
    await member.call("Tasks/Cancel", id=id_)
    await member.call("KV/Put", key=b"a")
    assert await member.call("Tasks/AddDeadLetter", "k", **letter) == first
    assert not await member.task_ids()


@pytest.mark.parametrize(
    ("method", "fields"),
    [
        ("History/Erase", {"key": b"a", "revision": 2}),
        ("Tasks/SetSubscription", {"subscription": SUBSCRIPTION, "from_revision": 3}),
    ],
)
async def test_request_that_a_member_has_refused_stays_refused(member: Member, method: str, fields: dict) -> None:
    assert await refused(member.call(method, "k", **fields)) == errors.FUTURE_REVISION
    await member.call("KV/Put", key=b"a")
    assert await refused(member.call(method, "k", **fields)) == errors.FUTURE_REVISION
    await member.call(method, "new", **fields)


async def test_member_does_not_refuse_the_repeat_of_an_applied_request(member: Member) -> None:
    first = await member.call("Tasks/SetQueue", "k", name=QUEUE, rate=1)
    await member.subscribe()
    assert "ordered" in (await refused(member.call("Tasks/SetQueue", "new", name=QUEUE, rate=1))).message
    assert await member.call("Tasks/SetQueue", "k", name=QUEUE, rate=1) == first


async def test_keyed_tasks_take_the_shortcuts(member: Member, monkeypatch: pytest.MonkeyPatch) -> None:
    [attempt] = await member.start("t")
    general_tags = []
    apply_operation = request_applier.apply_operation

    def noting(group: Any, tasks: Any, request: Any, *arguments: Any) -> Any:
        general_tags.append(request.idempotency_tag)
        return apply_operation(group, tasks, request, *arguments)

    monkeypatch.setattr(request_applier, "apply_operation", noting)
    await member.call("Tasks/Submit", "submit", tasks=[{"queue": "q"}])
    await member.call("Tasks/Complete", "complete", **attempt)
    assert not any(general_tags)


async def test_receipts_take_no_room_from_tasks(member: Member) -> None:
    await member.call("Tasks/Submit", tasks=[{"id": "t"}])
    used_bytes = member.server.quota.used_bytes
    await member.call("Tasks/Submit", "k", tasks=[{"id": "t"}])
    assert member.server.store.receipt_bytes
    assert member.server.quota.used_bytes == used_bytes
