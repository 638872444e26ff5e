"""A quota counts the backlog of topics and queues, and never prevents a consumer from draining that backlog."""

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

from kvstore.client import Client, txn
from kvstore.client.errors import InvalidRequest, NoSpace, QuotaExceeded, RateLimited
from kvstore.pb.rpc_pb2 import AlarmRequest, AlarmType
from kvstore.pb.tasks_pb2 import Task, TaskAddDeadLetterRequest
from kvstore.queues.services.topics import dispatch
from kvstore.queues.services.topics.window import queue_length
from kvstore.queues.space import unindexed_backlogs
from kvstore.store.state.command import Op
from tests.kvstore.queues.services.topics import ORDERS, Measure, both_kinds, publish, read
from tests.kvstore.store.services.member import RunningMember
from tests.support.clock import rate_limits_outlast_deadlines
from tests.support.waiting import until

MESSAGE = len(ORDERS + "ann0")


@pytest.mark.slow
@both_kinds
@pytest.mark.parametrize("prefix", [ORDERS, "kvstore/topics/"])
async def test_messages_count_towards_the_quota_until_they_are_read(
    client: Client, backlog: Measure, kind: str, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatch, "WINDOW", 4)
    await client.set_prefix_quota(prefix, max_bytes=5 * MESSAGE)
    await publish(client, range(8))
    await client.publish("clicks", "1")
    assert await backlog() == 0
    await read(client, kind, 0)
    assert await backlog() == 8 * MESSAGE
    with pytest.raises(QuotaExceeded, match="backlog"):
        await publish(client, range(1))
    with pytest.raises(QuotaExceeded, match="backlog"):
        await client.put(ORDERS + "ann", b"", ignore_value=True)
    await read(client, kind, 6)
    assert await backlog() == 2 * MESSAGE
    await publish(client, range(1))
    await read(client, kind, 3)
    assert await backlog() == 0
    await client.set_subscription("mail", from_revision=0)
    assert await backlog() == 9 * MESSAGE
    await client.tasks.delete_subscription("mail")
    assert await backlog() == 0


@both_kinds
async def test_consumer_may_exceed_a_backlog_quota_only_for_the_topic_that_it_drains(
    client: Client, backlog: Measure, kind: str
) -> None:
    await read(client, kind, 0)
    await client.set_subscription("other", topic="clicks")
    for topic in ("orders", "clicks"):
        for _ in range(8):
            await client.publish(topic, "0", key="ann")
        await client.set_prefix_quota(f"kvstore/topics/{topic}/", max_bytes=5 * MESSAGE)
    await backlog()
    async with getattr(client, kind)("mail") as messages:
        message = await anext(aiter(messages))
        with pytest.raises(QuotaExceeded, match="backlog"):
            await messages.done(message, [txn.put("kvstore/topics/clicks/ann", "1")])
        assert await messages.done(message, [txn.put(ORDERS + "ann", "1")])


async def test_group_waits_while_its_dead_letters_exceed_the_quota_and_then_goes_on(
    member: Any, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatch, "WINDOW", 4)
    await client.set_prefix_quota("kvstore/subscriptions/mail", max_bytes=1000)
    await publish(client, range(1), key="")
    with capture_logs() as logged:
        async with client.consume("mail", topic="orders") as messages:
            reader = aiter(messages)
            dead = await anext(reader)
            await messages.failed(dead, "e" * 1000, final=True)
            await publish(client, range(1, 2), key="")
            await until(lambda: any("dispatch waits" in line["event"] for line in logged))
            assert queue_length(member.server.tasks.ledger, "kvstore/subscription/mail") == 0
            await client.set_prefix_quota("kvstore/subscriptions/mail", max_bytes=2000)
            assert (await anext(reader)).value == b"1"


async def test_max_keys_is_rejected_for_a_quota_on_queues(client: Client) -> None:
    with pytest.raises(InvalidRequest, match="max_keys"):
        await client.set_prefix_quota("kvstore/tasks/mail", max_keys=5)
    assert not (await client.quotas()).prefixes


async def test_backlog_meter_rereads_only_the_tasks_that_changed_while_there_is_no_index(
    client: Client, backlog: Measure, monkeypatch: pytest.MonkeyPatch, member: Any
) -> None:
    async def submit(id_: str) -> None:
        await client.tasks.submit([Task(id=id_, queue="mail", payload=bytes(10_000))])

    await client.tasks.submit([Task(queue="other") for _ in range(100)])
    await submit("a")
    member.server.tasks.ledger.totals.is_indexed = False
    await client.set_prefix_quota("kvstore/tasks/mail", max_bytes=9000)
    assert 10_000 < await backlog() < 11_000
    monkeypatch.setattr(unindexed_backlogs, "queue_of", reads := Mock(wraps=unindexed_backlogs.queue_of))
    await client.tasks.cancel("a")
    assert await backlog() == 0
    await submit("b")
    assert 10_000 < await backlog() < 11_000
    assert reads.call_count < 10


async def test_message_ids_count_towards_the_quota_of_their_topic(client: Client, backlog: Measure) -> None:
    await client.set_prefix_quota(ORDERS, max_bytes=100)
    await client.publish("orders", "", id="x" * 100)
    assert await backlog() > 100
    assert (await client.publish("orders", "", id="x" * 100)).repeated
    await client.delete("kvstore/topics/orders:ids/", prefix=True)
    assert await backlog() == 0


async def test_tasks_count_towards_the_quota_until_they_have_finished(client: Client, backlog: Measure) -> None:
    async def submit(id_: str, queue: str = "mail") -> Any:
        return await client.tasks.submit([Task(id=id_, queue=queue, name="send", payload=bytes(10_000))])

    await client.set_prefix_quota("kvstore/tasks/mail", max_bytes=9000)
    await submit("a")
    await submit("b", "other")
    assert 10_000 < await backlog() < 11_000
    with pytest.raises(QuotaExceeded):
        await submit("c")
    assert (await submit("a")).repeated
    await submit("d", "other")
    await client.tasks.cancel("a")
    assert await backlog() == 0
    assert 10_000 < (await client.quotas()).prefixes[0].finished_bytes < 11_000
    await submit("c")


@both_kinds
@pytest.mark.parametrize("refusal", [QuotaExceeded, NoSpace])
async def test_full_quota_refuses_a_consumers_own_writes_but_not_its_acknowledgements(
    member: RunningMember, client: Client, kind: str, refusal: type[Exception]
) -> None:
    await read(client, kind, 0, retries=1)
    await publish(client, range(2))
    if refusal is NoSpace:
        alarm = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm=AlarmType.NOSPACE)
        await member.server.propose_one(Op.ALARM, alarm.SerializeToString())
        quota = member.server.quota
        quota.flag = quota.stored_bytes // 2
        quota.tight = True
        if kind == "subscribe":
            with pytest.raises(NoSpace):  # subscription keys are exempt only up to twice the quota
                await client.put("kvstore/subscriptions/mail\tattempts", "x")
        quota.flag = 1 << 20
    else:
        await client.set_prefix_quota("", max_bytes=1)
        with pytest.raises(QuotaExceeded):
            await client.subscribe("new", topic="orders").__aenter__()
    async with getattr(client, kind)("mail") as messages:
        reader = aiter(messages)
        await messages.failed(await anext(reader), "\N{CAT}" * 4000, final=True)
        second = await anext(reader)
        with pytest.raises(refusal):
            await messages.done(second, [txn.put("own", bytes(100))])
        assert await messages.done(second)
    assert len([one async for one in client.dead_letters("mail")]) == 1
    for name, value in [
        ("unknown", "1 0"),
        ("mail", "not an offset"),
        ("mail/1", ""),
        ("mail\tattempts", "x" * 60_000),
    ]:
        with pytest.raises(refusal):
            await client.put(f"kvstore/subscriptions/{name}", value)


@both_kinds
async def test_rate_limited_acknowledgement_does_not_use_up_an_attempt(
    member: RunningMember, client: Client, kind: str
) -> None:
    server = member.server
    await publish(client, range(1))
    async with (
        Client(member.url) as slow,
        getattr(slow, kind)("mail", topic="orders", retries=0, run_timeout=600) as messages,
    ):
        message = await anext(aiter(messages))
        await client.set_user_quota("*", max_requests_per_second=1)
        with rate_limits_outlast_deadlines():
            with pytest.raises(RateLimited):
                await asyncio.gather(slow.put("a", ""), slow.put("b", ""))
            refused = sum(server.user_quotas.rate_limited.values())
            done = asyncio.create_task(messages.done(message, [txn.put("sent", "")]))
            await until(lambda: sum(server.user_quotas.rate_limited.values()) > refused)
            # Wait until the attempt's run timeout is suspended.
            await until(lambda: not any(one.due_time for one in server.tasks.ledger.running.values()))
        await client.remove_user_quota("*")
        assert await done


async def test_full_queue_refuses_new_tasks_but_accepts_a_txn_that_creates_none(
    client: Client, backlog: Measure
) -> None:
    await client.set_prefix_quota("kvstore/tasks/mail", max_bytes=1000)

    async def order() -> bool:
        operations = [txn.put("order"), txn.submit(Task(queue="mail", payload=bytes(1000)))]
        return (await client.txn([txn.version("order").equals(0)], operations)).succeeded

    assert await order()
    await backlog()
    assert not await order()
    with pytest.raises(QuotaExceeded):
        await client.tasks.submit([Task(queue="other", on_failure=Task(queue="mail"))])
    for size in (100, 600_000):  # a large group is sent in parts
        with pytest.raises(QuotaExceeded):
            await client.tasks.submit_group(
                [Task(queue="mail", payload=bytes(size)) for _ in range(5)], Task(queue="other")
            )


async def test_dead_letters_are_exempt_only_up_to_twice_the_quota(member: RunningMember, client: Client) -> None:
    await publish(client, range(1))
    async with client.subscribe("mail", topic="orders", retries=1) as messages:
        change, quota = await anext(aiter(messages)), member.server.quota
        source = member.server.tasks.ledger.subscriptions["kvstore/subscription/mail"]
        request = TaskAddDeadLetterRequest(name="mail", id=source.id, place={"revision": change.revision}, key=b"k")
        quota.flag = quota.stored_bytes // 2
        quota.tight = True
        with pytest.raises(NoSpace):
            await client.tasks._write(lambda endpoint: endpoint.tasks.AddDeadLetter, request, None)
