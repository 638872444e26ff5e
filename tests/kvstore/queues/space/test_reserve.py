"""Queues and topics are refused before they fill the store."""

import asyncio
from contextlib import aclosing

import pytest

from kvstore.client import Client, errors, txn
from kvstore.pb.keys_pb2 import KeysTxnRequest
from kvstore.pb.tasks_pb2 import Task
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.totals import count_totals
from kvstore.tasks import App
from kvstore.tasks.workflows import step
from tests.kvstore.store.services.member import RunningMember
from tests.kvstore.tasks.workers import working
from tests.support.waiting import until

QUOTA = 1_000_000


@pytest.fixture
async def member(tmp_path, monkeypatch):
    monkeypatch.setattr(errors.RateLimited, "retry_after", 3600)  # the client raises it instead of waiting
    async with RunningMember(tmp_path, quota_backend_bytes=QUOTA) as running:
        yield running


@pytest.fixture
async def client(member):
    async with Client(member.url, timeout=60) as connected:
        yield connected


async def submit(client, queue, percent, id_="", **options):
    return await client.tasks.submit([Task(id=id_, queue=queue, payload=bytes(percent * QUOTA // 100))], **options)


async def test_a_large_queue_is_refused_first_and_keys_last(client):
    await submit(client, "large", 89)
    named = 'queue "large" .* `kvctl task delete --queue large`.* `kvctl quota set --prefix kvstore/tasks/large --max-b'
    for percent in (2, 20):
        with pytest.raises(errors.NoSpace, match=named):
            await submit(client, "large", percent)
    await submit(client, "small", 5)
    with pytest.raises(errors.NoSpace, match=named):
        await submit(client, "small", 2)
    for size in (20_000, 200_000):
        with pytest.raises(errors.NoSpace):
            await client.publish("orders", bytes(size))
    await client.put("key", bytes(40_000))
    assert not (await client.alarms()).alarms


@pytest.mark.parametrize("has_quota", [False, True])
async def test_a_submission_under_way_goes_further_than_new_work(client, has_quota):
    await submit(client, "large", 89)
    if has_quota:
        await client.set_prefix_quota("kvstore/tasks/large", max_bytes=1000)
    await submit(client, "large", 3, is_under_way=True)
    with pytest.raises(errors.NoSpace):
        await submit(client, "large", 2, is_under_way=True)


async def test_results_in_keys_leave_the_reserve_and_raise_no_alarm(client):
    async def write(**operation):
        request = KeysTxnRequest(success=[operation], is_under_way=True)
        await client._calls.mutate(lambda endpoint: endpoint.keys.Txn, request, None)

    await write(request_put={"key": b"first", "value": bytes(970_000)})
    for size in (15_000, 200_000):
        with pytest.raises(errors.NoSpace):
            await write(request_put={"key": b"second", "value": bytes(size)})
    await client.put("key", bytes(15_000))
    assert not (await client.alarms()).alarms
    await write(request_delete_range={"key": b"first"})


async def test_only_a_worker_submits_past_a_quota(member, client):
    await client.set_prefix_quota("kvstore/tasks/q", max_bytes=1000)
    await submit(client, "q", 1)
    for name in ("root", "producer", "worker"):
        await client.auth.user_add(name, "secret")
        await client.auth.role_add(name)
        await client.auth.user_grant_role(name, name)
        await client.auth.role_grant_permission(name, "write", "kvstore/tasks/q")
    await client.auth.role_grant_permission("worker", "readwrite", "kvstore/tasks/other")
    await client.auth.enable()
    async with Client(member.url, user="worker", password="secret", timeout=60) as worker:
        await submit(worker, "q", 1, is_under_way=True)
    async with Client(member.url, user="producer", password="secret", timeout=60) as producer:
        with pytest.raises(errors.QuotaExceeded):
            await submit(producer, "q", 1, is_under_way=True)


async def test_a_refusal_hides_the_queues_of_other_users(member, client):
    await submit(client, "secret", 89)
    for name in ("root", "ann"):
        await client.auth.user_add(name, "password")
        await client.auth.role_add(name)
        await client.auth.user_grant_role(name, name)
    await client.auth.role_grant_permission("ann", "write", "kvstore/tasks/q")
    await client.auth.enable()
    async with Client(member.url, user="ann", password="password", timeout=60) as ann:
        with pytest.raises(errors.NoSpace, match="another user's") as refused:
            await submit(ann, "q", 8)
    assert "secret" not in refused.value.message


async def test_a_teams_limit_covers_both_prefixes_of_its_queues(client):
    for prefix in ("a.", "a/", "b."):
        await client.set_prefix_quota(f"kvstore/tasks/{prefix}", max_bytes=QUOTA * 3 // 100)
    for queue in ("a.mail", "a/celery", "b/without_quota", "b.mail", "b.mail"):
        await submit(client, queue, 2)
    for queue in ("a.mail", "a/celery"):
        with pytest.raises(errors.QuotaExceeded):
            await submit(client, queue, 1)


async def test_a_quota_refuses_at_once_if_a_message_came_before_the_first_task(member, client):
    await client.set_subscription("mail", topic="orders")
    await client.publish("orders", "")
    await until(lambda: member.server.store.task_bytes)
    await client.set_prefix_quota("kvstore/tasks/q", max_bytes=1000)
    await submit(client, "q", 1)
    with pytest.raises(errors.QuotaExceeded):
        await submit(client, "q", 1)


async def test_a_team_within_its_limits_is_not_large(client):
    await client.set_prefix_quota("kvstore/tasks/a.", max_bytes=QUOTA // 2)
    await submit(client, "a.mail", 30)
    await submit(client, "runaway", 59)
    assert (await submit(client, "a.mail", 4)).ids


async def test_a_burst_does_not_pass_whole(client):
    outcomes = await asyncio.gather(*[submit(client, "q", 4) for _ in range(50)], return_exceptions=True)
    assert sum(not isinstance(outcome, errors.NoSpace) for outcome in outcomes) == 22


async def test_repeats_succeed_in_a_nearly_full_store(client):
    await submit(client, "q", 80, "first")
    first = await client.put("kvstore/topics/orders/", "1", idempotency_key="once")
    await client.put("key", bytes(170_000))
    assert (await submit(client, "q", 80, "first")).repeated
    again = await client.put("kvstore/topics/orders/", "1", idempotency_key="once")
    assert again.header.revision == first.header.revision


async def test_a_full_queue_can_drain_but_not_fill_the_store_with_results_or_errors(client):
    await client.tasks.submit([Task(id="a", queue="q")])
    await submit(client, "q", 89, "b")
    stream = client.tasks.work((await client.lease_grant(600)).id, ["q"], 1)
    async with aclosing(attempt.token async for response in stream for attempt in response.attempts) as tokens:
        await client.tasks.complete("a", await anext(tokens), bytes(37_000))
        token = await anext(tokens)
        with pytest.raises(errors.RateLimited, match="nearly full"):
            await client.tasks.complete("b", token, bytes(4000))
        with pytest.raises(errors.RateLimited, match="nearly full"):
            await client.tasks.fail("b", token, "e" * 4000)
        assert (await client.tasks.complete("b", token, b"null")).completed


async def test_only_the_schedules_of_a_refused_queue_skip_their_runs(member, client):
    for queue in ("large", "small"):
        await client.tasks.set_schedule(queue, Task(queue=queue, payload=bytes(15_000)), every=60)
    await submit(client, "large", 86)
    member.server.clock += 61

    async def have_fired():
        return all(schedule.skipped or schedule.last_id for schedule in await client.tasks.schedules())

    await until(have_fired)
    assert [schedule.skipped for schedule in await client.tasks.schedules()] == [1, 0]


async def test_a_worker_keeps_refused_results_and_serves_its_other_queues(member, client):
    app = App(member.url, timeout=60)
    runs = []

    @app.task(queue="reports")
    async def report(number):
        runs.append(number)
        return "x" * 60_000

    @app.task(queue="mail")
    async def mail():
        return "sent"

    await client.tasks.submit([Task(id="ballast", queue="reports", payload=bytes(880_000), delay_ms=10**9)])
    async with app, working(app, concurrency=2):
        reports = [await app.submit(report, number) for number in range(8)]
        await until(lambda: len(runs) >= 2)
        assert await (await app.submit(mail)).result() == "sent"
        assert len(runs) < 8
        await client.tasks.cancel("ballast")
        await client.tasks.dismiss("ballast")
        await asyncio.gather(*[handle.result() for handle in reports])
    assert sorted(runs) == list(range(8))


async def test_a_run_that_is_held_back_says_so_and_goes_on_when_there_is_room(member, client):
    app = App(member.url, timeout=60)

    @app.workflow
    async def grow():
        return len(await step(str.zfill, "1", 60_000))

    async def is_reported():
        return "held back: the store is nearly full" in (await handle.info()).progress

    await client.tasks.submit([Task(id="ballast", payload=bytes(880_000), delay_ms=10**9)])
    async with app, working(app, ttl=600):
        handle = await app.submit(grow)
        await until(is_reported)
        await client.tasks.cancel("ballast")
        await client.tasks.dismiss("ballast")
        assert await handle.result() == 60_000


@pytest.mark.parametrize("is_group", [False, True])
async def test_the_handlers_of_tasks_that_time_out_have_room(member, client, is_group):
    handler = Task(queue="failures", payload=bytes(8000))
    accepted = 0
    with pytest.raises(errors.NoSpace):  # noqa: PT012
        while True:
            if is_group:
                await client.tasks.submit_group([Task(start_timeout_ms=1000)], Task(on_failure=handler))
            else:
                await client.tasks.submit([Task(start_timeout_ms=1000, on_failure=handler)])
            accepted += 1

    async def have_failed():
        member.server.clock += 2
        return sum(queue.waiting for queue in await client.tasks.queues("failures")) == accepted

    await until(have_failed)
    assert 0.8 * QUOTA < member.server.quota.used_bytes < 0.91 * QUOTA
    assert count_totals(TaskRows(member.server.store)).bytes == member.server.store.task_bytes


async def test_the_handlers_of_a_group_in_parts_count_from_its_first_part(member, client):
    store = member.server.store
    member.server.quota.flag = 3 * QUOTA
    with pytest.raises(errors.NoSpace):
        await client.tasks.submit_group([Task(on_failure=Task(payload=bytes(8000))) for _ in range(200)], Task())
    assert count_totals(TaskRows(store)).bytes == store.task_bytes > 0

    def is_discarded():
        member.server.clock += 1
        return not store.task_bytes

    await until(is_discarded)


async def test_a_large_message_does_not_pass_behind_a_small_one_with_its_key(client):
    await submit(client, "q", 89)
    calls = [client.publish("orders", bytes(size), key="k") for size in (1, 150_000)]
    assert isinstance((await asyncio.gather(*calls, return_exceptions=True))[1], errors.NoSpace)


@pytest.mark.parametrize("key", ["", "ann"])
async def test_consumer_groups_drain_a_topic_without_filling_the_store(client, key):
    await asyncio.gather(*[client.publish("orders", "", key=key) for _ in range(100)])
    await submit(client, "q", 86)
    for number in range(10):
        await client.set_subscription(f"idle {number}", topic="orders")
    async with client.consume("mail", topic="orders") as consumer:
        messages = aiter(consumer)
        for _ in range(100):
            assert await consumer.done(await anext(messages))
            assert (await client.tasks.queues("kvstore/subscription/mail"))[0].waiting <= 60
    assert not (await client.alarms()).alarms


async def test_a_refused_done_costs_its_message_no_attempt(client):
    await client.publish("orders", "1")
    await submit(client, "q", 89)
    with pytest.raises(errors.NoSpace):
        async with client.consume("mail", topic="orders", retries=0) as consumer:
            await consumer.done(await anext(aiter(consumer)), [txn.submit(Task(queue="q", payload=bytes(60_000)))])
    assert not [letter async for letter in client.dead_letters("mail")]


async def test_a_stuck_key_does_not_stop_its_group_in_a_nearly_full_store(client):
    await asyncio.gather(*[client.publish("orders", "stuck", key="ann") for _ in range(100)])
    await client.publish("orders", "healthy", key="bob")
    await submit(client, "q", 86)
    async with client.consume("mail", topic="orders") as consumer:
        messages = aiter(consumer)
        assert [(await anext(messages)).value for _ in range(2)] == [b"stuck", b"healthy"]
