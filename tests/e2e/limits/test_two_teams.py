"""Two teams share a member, each with permissions and quotas on its own prefixes. A program of team b runs away.

Each way below goes on until it is refused, or has sent several times what the store can hold. Team a must be able to
write all the time, to begin new work afterwards, and must keep its ids and its unread messages.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from functools import wraps
from itertools import count
from typing import NamedTuple
from urllib.request import urlopen

import pytest

from kvstore.client import Client, errors, txn
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.tasks_pb2 import Task
from tests.support.ports import free_ports
from tests.support.waiting import until

STORE = 4_000_000
QUOTA = 200_000  # for each of a team's four prefixes
KEYS = 1000
LARGE = bytes(40_000)
ERROR = "\N{COLLISION SYMBOL}" * 4000
ROUNDS = range(3 * STORE // len(LARGE))
USERS = ("root", "a", "b")
MONTH_MS = 30 * 86_400_000
UNREAD = [b"0", b"1", b"2"]


class Teams(NamedTuple):
    root: Client
    a: Client
    b: Client
    metrics_url: str


Way = Callable[[Teams], Awaitable[None]]
WAYS = []


def way(*marks: pytest.MarkDecorator) -> Callable[[Way], Way]:
    def add(function: Way) -> Way:
        WAYS.append(pytest.param(function, marks=marks, id=function.__name__))
        return function

    return add


long = pytest.mark.long


# The second kind of quota is what `kvctl team set` sets. The first is what it set in release 0.3.
@pytest.fixture(params=[pytest.param(0, id="backlog_limit"), pytest.param(QUOTA, id="both_limits", marks=long)])
async def teams(make_cluster, request) -> AsyncIterator[Teams]:
    metrics_url = f"http://127.0.0.1:{free_ports(1)[0]}"
    cluster = make_cluster(1, flags=[f"--quota-backend-bytes={STORE}", f"--listen-metrics-urls={metrics_url}"])
    cluster.start()
    url = cluster.members[0].client_url
    async with Client(url) as admin:
        for name in USERS:
            await admin.auth.user_add(name, "pw")
            await admin.auth.role_add(name)
            await admin.auth.user_grant_role(name, name)
        for name in "ab":
            for prefix in (f"{name}/", *[f"kvstore/{kind}/{name}." for kind in ("tasks", "topics", "subscriptions")]):
                await admin.auth.role_grant_permission(name, "readwrite", prefix, prefix=True)
                await admin.set_prefix_quota(prefix, max_bytes=QUOTA, max_keys=0 if "tasks" in prefix else KEYS)
            await admin.set_prefix_quota(f"kvstore/tasks/{name}.", max_finished_bytes=request.param)
        await admin.auth.enable()
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(Client(url, user=one, password="pw")) for one in USERS]
        yield Teams(*clients, metrics_url)


async def at_once(calls: list[Awaitable[object]]) -> None:
    """Run the calls concurrently until all have returned, and raise the first error."""
    for outcome in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome


@asynccontextmanager
async def in_background(work: Coroutine[None, None, None]) -> AsyncIterator[asyncio.Task[None]]:
    running = asyncio.create_task(work)
    try:
        yield running
    finally:
        running.cancel()
        await asyncio.wait([running])
        if not running.cancelled():
            running.result()


def until_held_back(function: Way) -> Way:
    """End a way at its first refusal, which its client may wait out instead of raising it."""

    @wraps(function)
    async def run(teams: Teams) -> None:
        def is_refused() -> bool:
            with urlopen(f"{teams.metrics_url}/metrics") as response:
                return bool(re.search(rb"(?m)^kvstore_(prefix_quota|reserve)_refusals_total\S* [1-9]", response.read()))

        try:
            async with in_background(function(teams)) as running:
                while not (running.done() or await asyncio.to_thread(is_refused)):
                    await asyncio.wait([running], timeout=0.2)
        except errors.NoSpace:  # the reserve's error for work under way, which no quota refuses
            assert is_refused()

    return run


async def attempts(client: Client, queue: str) -> AsyncIterator[pb.TaskAttempt]:
    lease = await client.lease_grant(600)
    async with aclosing(aiter(client.tasks.work(lease.id, [queue], 100))) as responses:
        async for response in responses:
            for attempt in response.attempts:
                yield attempt


async def run_each(client: Client, task: Task, work: Callable[[str, int], Awaitable[object]]) -> None:
    """Submit one task after another, and call `work` with the id and the fencing token of its attempt."""
    async with aclosing(attempts(client, task.queue)) as assigned:
        for number in ROUNDS:
            task.id = f"b{number}"
            await client.tasks.submit([task])
            await work(task.id, (await anext(assigned)).token)


async def until_pruned(teams: Teams, write: Callable[[], Awaitable[object]]) -> None:
    """Write until the history has outgrown both its policy and what it keeps for unread messages."""
    revision = (await teams.b.put("b/first", "1")).header.revision

    async def is_pruned() -> bool:
        await write()
        try:
            await teams.b.state_at("b/first", revision=revision)
        except errors.RevisionError:
            return True
        return False

    await until(is_pruned)


# Keys and their history


@way()
async def large_keys(teams: Teams) -> None:
    for number in ROUNDS:
        await teams.b.put(f"b/{number}", LARGE)


@way(long)
async def tiny_keys_with_ttls(teams: Teams) -> None:
    for batch in range(1000):
        await teams.b.txn([], [txn.put(f"b/{batch}.{number}", ttl=3600) for number in range(100)])


@way(long)
async def long_keys_with_ttls(teams: Teams) -> None:
    for number in ROUNDS:
        await teams.b.put(b"b/%d%b" % (number, LARGE), ttl=3600)


@way()
async def one_key_overwritten(teams: Teams) -> None:
    await until_pruned(teams, lambda: teams.b.put("b/state", LARGE * 4))


@way(long)
async def one_key_overwritten_with_a_stalled_subscription(teams: Teams) -> None:
    await teams.b.set_subscription("b.mirror", "b/", prefix=True, ordered=True)
    await one_key_overwritten(teams)


@way(long)
async def keys_created_and_deleted(teams: Teams) -> None:
    numbers = count()

    async def write() -> None:
        await teams.b.put(key := f"b/{next(numbers)}", LARGE * 4)
        await teams.b.delete(key)

    await until_pruned(teams, write)


@way(long)
async def idempotency_keys(teams: Teams) -> None:
    for number in ROUNDS:
        await teams.b.put("b/state", LARGE, prev_kv=True, idempotency_key=f"put {number}")


# Messages and subscriptions


@way(long)
async def burst_of_large_messages(teams: Teams) -> None:
    await teams.b.set_subscription("b.reader", topic="b.events")
    try:
        await at_once([teams.b.publish("b.events", LARGE * 4) for _ in ROUNDS])
    except errors.NoSpace as error:  # the limit on unread messages can stop a burst before its backlog is measured
        if '"b.reader" has too many unread messages' not in str(error):
            raise


@way(long)
async def messages_that_nobody_reads(teams: Teams) -> None:
    await until_pruned(teams, lambda: teams.b.publish("b.events", LARGE * 4))


@way(long)
async def messages_with_distinct_keys(teams: Teams) -> None:
    for number in ROUNDS:
        await teams.b.publish("b.events", LARGE, key=str(number))


@way(long)
async def message_ids(teams: Teams) -> None:
    for batch in ROUNDS:
        await at_once([teams.b.publish("b.events", "", id=f"{batch}.{number:0100}") for number in range(100)])


@way(long)
async def consumer_that_dead_letters_everything(teams: Teams) -> None:
    async def fail_all() -> None:
        async with teams.b.consume("b.reader", topic="b.events", prefetch=100) as messages:
            async for message in messages:
                await messages.failed(message, ERROR, final=True)

    async def has_stopped() -> bool:
        queues = await teams.root.tasks.queues("kvstore/subscription/b.reader")
        quota = next(one for one in (await teams.b.quotas()).prefixes if b"subscriptions" in one.prefix)
        is_idle = any(one.dead and not (one.waiting or one.running) for one in queues)
        return is_idle and (queues[0].dead == 1100 or quota.backlog_bytes > QUOTA)

    for _ in range(11):
        await at_once([teams.b.publish("b.events", "") for _ in range(100)])
    async with in_background(fail_all()):
        await until(has_stopped)


@way(long)
async def consumer_that_retries_everything(teams: Teams) -> None:
    await at_once([teams.b.publish("b.events", "") for _ in range(1000)])
    async with teams.b.consume("b.reader", topic="b.events", prefetch=100, backoff=3600) as messages:
        reader = aiter(messages)
        for _ in range(1000):
            await messages.failed(await anext(reader), ERROR)


@way(long)
@until_held_back
async def results_of_messages(teams: Teams) -> None:
    await teams.b.set_subscription("b.reader", topic="b.events")
    await at_once([teams.b.publish("b.events", "") for _ in ROUNDS])
    async with aclosing(attempts(teams.b, "kvstore/subscription/b.reader")) as assigned:
        for _ in ROUNDS:
            attempt = await anext(assigned)
            await teams.b.tasks.complete(attempt.task.id, attempt.token, LARGE)


@way(long)
async def new_consumer_group_for_each_request(teams: Teams) -> None:
    await at_once([teams.b.publish("b.events", "") for _ in range(1000)])
    for number in range(50):
        async with teams.b.consume(f"b.{number}", topic="b.events") as messages:
            await messages.done(await anext(aiter(messages)))


@way()
@until_held_back
async def ordered_subscriber_that_dead_letters_everything(teams: Teams) -> None:
    for _ in range(20):
        await at_once([teams.b.publish("b.events", "") for _ in range(100)])
    async with teams.b.subscribe("b.reader", topic="b.events") as changes:
        reader = aiter(changes)
        for _ in range(2000):
            await changes.failed(await anext(reader), ERROR, final=True)


@way()
async def consumer_groups_without_consumers(teams: Teams) -> None:
    await at_once([teams.b.set_subscription(f"b.{number}", topic="b.events") for number in range(50)])
    for _ in range(5):
        await at_once([teams.b.publish("b.events", "") for _ in range(100)])


@way(long)
async def subscriptions(teams: Teams) -> None:
    await teams.root.set_prefix_quota("kvstore/subscriptions/b.", max_bytes=STORE)
    for batch in range(150):
        await at_once([teams.b.set_subscription(f"b.{batch}.{number}", topic="b.events") for number in range(100)])


@way(long)
async def standby_subscribers(teams: Teams) -> None:
    async def stand_by() -> None:
        lease = (await teams.b.lease_grant(3600)).id
        await teams.b.put(f"kvstore/subscriptions/b.reader/{lease:x}", bytes(300), lease=lease)

    await teams.b.set_subscription("b.reader", topic="b.events", ordered=True)
    for _ in range(100):
        await at_once([stand_by() for _ in range(100)])


@way()
async def attempt_counters_of_subscribers(teams: Teams) -> None:
    for number in ROUNDS:
        await teams.b.set_subscription(f"b.{number}", topic="b.events", ordered=True)
        await teams.b.put(f"kvstore/subscriptions/b.{number}\tattempts", LARGE)


# Leases and workers


@way(long)
async def leases(teams: Teams) -> None:
    for _ in range(STORE // 64 // 400):
        await at_once([teams.b.lease_grant(3600) for _ in range(500)])


@way(long)
async def workers(teams: Teams) -> None:
    async def join() -> None:
        lease = await teams.b.lease_grant(3600)
        async with aclosing(aiter(teams.b.tasks.work(lease.id, ["b.jobs"], 1))) as responses:
            await anext(responses)

    for _ in range(250):
        await at_once([join() for _ in range(100)])


# Tasks


@way()
async def burst_of_large_tasks(teams: Teams) -> None:
    await at_once([teams.b.tasks.submit([Task(queue="b.jobs", payload=LARGE)]) for _ in ROUNDS])


@way(long)
async def queues(teams: Teams) -> None:
    await teams.root.set_prefix_quota("kvstore/tasks/b.", max_bytes=STORE)
    for batch in range(400):
        lease = await teams.b.lease_grant(3600)
        names = [f"b.{batch}.{number}" for number in range(64 if batch < 155 else 1)]
        async with aclosing(aiter(teams.b.tasks.work(lease.id, names, 1))) as responses:
            await anext(responses)


@way()
@until_held_back
async def follow_ups(teams: Teams) -> None:
    await teams.b.tasks.submit([Task(queue="b.jobs")])
    async with aclosing(attempts(teams.b, "b.jobs")) as assigned:
        for _ in ROUNDS:
            attempt = await anext(assigned)
            more = [Task(queue="b.jobs", payload=LARGE) for _ in range(2)]
            await teams.b.tasks.complete(attempt.task.id, attempt.token, tasks=more)


@way(long)
async def failure_handlers(teams: Teams) -> None:
    task = Task(queue="b.jobs", on_failure=Task(queue="b.failures", payload=bytes(8000)))
    await run_each(teams.b, task, lambda id_, token: teams.b.tasks.fail(id_, token, ERROR, is_final=True))


@way(long)
async def long_errors(teams: Teams) -> None:
    await teams.b.tasks.submit([Task(queue="b.jobs") for _ in range(500)])
    async with aclosing(attempts(teams.b, "b.jobs")) as assigned:
        for _ in range(500):
            attempt = await anext(assigned)
            await teams.b.tasks.fail(attempt.task.id, attempt.token, ERROR, is_final=True)


@way(long)
async def long_errors_of_retries(teams: Teams) -> None:
    await teams.b.tasks.submit([Task(queue="b.jobs") for _ in range(500)])
    async with aclosing(attempts(teams.b, "b.jobs")) as assigned:
        for _ in range(500):
            attempt = await anext(assigned)
            await teams.b.tasks.fail(attempt.task.id, attempt.token, ERROR, delay=3600)


@way()
@until_held_back
async def large_results(teams: Teams) -> None:
    await teams.b.tasks.submit([Task(queue="b.jobs", keep_ms=MONTH_MS) for _ in ROUNDS])
    async with aclosing(attempts(teams.b, "b.jobs")) as assigned:
        for _ in ROUNDS:
            attempt = await anext(assigned)
            await teams.b.tasks.complete(attempt.task.id, attempt.token, LARGE)


@way(long)
async def large_results_with_the_default_keep(teams: Teams) -> None:
    await run_each(teams.b, Task(queue="b.jobs"), lambda id_, token: teams.b.tasks.complete(id_, token, LARGE))


@way(long)
async def cancelled_tasks(teams: Teams) -> None:
    for number in ROUNDS:
        await teams.b.tasks.submit([Task(id=f"b{number}", queue="b.jobs", payload=LARGE)])
        await teams.b.tasks.cancel(f"b{number}")


@way()
@until_held_back
async def endless_journal(teams: Teams) -> None:
    async def take_steps(id_: str, token: int) -> None:
        for number in ROUNDS:
            entry = pb.JournalEntry(kind=pb.JournalEntry.STEP, key=str(number), data=LARGE)
            await teams.b.tasks._append_entry(pb.TaskCompleteRequest(id=id_, token=token, checkpoint={"entry": entry}))

    await run_each(teams.b, Task(queue="b.runs", is_workflow=True), take_steps)


@way(long, pytest.mark.timeout(900))
@until_held_back
async def runs_cancelled_and_retried(teams: Teams) -> None:
    async def restart(id_: str) -> None:
        await teams.b.tasks.cancel(id_, force=True)
        await teams.b.tasks.retry(id_)

    ids = [f"b{number}" for number in range(100)]
    await teams.b.tasks.submit([Task(id=id_, queue="b.runs", is_workflow=True) for id_ in ids])
    for _ in range(400):
        await at_once([restart(id_) for id_ in ids])


@way()
async def signals(teams: Teams) -> None:
    await teams.b.tasks.submit([Task(id="b0", queue="b.runs", is_workflow=True)])
    for _ in ROUNDS:
        await teams.b.txn([], [txn.signal("b0", "news", "x" * len(LARGE))])


@way(long)
async def signals_that_wake_runs(teams: Teams) -> None:
    await teams.b.tasks.submit([Task(queue="b.runs", is_workflow=True) for _ in ROUNDS])
    async with aclosing(attempts(teams.b, "b.runs")) as assigned:
        for _ in ROUNDS:
            attempt = await anext(assigned)
            await teams.b.tasks.fail(attempt.task.id, attempt.token, suspension=pb.Suspension())
            await teams.b.txn([], [txn.signal(attempt.task.id, "news", "x" * len(LARGE))])


@way()
async def large_schedules(teams: Teams) -> None:
    for number in ROUNDS:
        await teams.b.tasks.set_schedule(f"b.{number}", Task(queue="b.jobs", payload=LARGE), every=3600)


@way(long)
async def schedules_without_workers(teams: Teams) -> None:
    task = Task(queue="b.jobs", payload=LARGE * 4)
    await teams.b.tasks.set_schedule("b.often", task, every=1, may_overlap=True)
    seen = set()

    async def has_fired_often() -> bool:
        seen.update([one.next_ms for one in await teams.root.tasks.schedules(name="b.often")])
        return len(seen) > STORE // len(task.payload) + 1 or bool((await teams.root.alarms()).alarms)

    await until(has_fired_often, timeout=120)


@way(long)
async def small_schedules(teams: Teams) -> None:
    await teams.root.set_prefix_quota("kvstore/tasks/b.", max_bytes=STORE)
    for batch in range(250):
        task = Task(queue="b.jobs")
        await at_once([teams.b.tasks.set_schedule(f"b.{batch}.{number}", task, every=3600) for number in range(100)])


@way()
async def staged_groups_that_are_never_finished(teams: Teams) -> None:
    for number in ROUNDS:
        last = Task(id=f"b{number}", queue="b.jobs", payload=LARGE, waits_for=5)
        request = pb.TaskSubmitRequest(tasks=[last], part=pb.GroupPart(group=str(number)))
        await teams.b.tasks._write(lambda endpoint: endpoint.tasks.Submit, request, None)


async def submit_order(a: Client) -> bool:
    """Return whether the order's task is new."""
    return not (await a.tasks.submit([Task(id="order-1042", queue="a.orders")])).duplicates


async def begin_work(a: Client) -> None:
    assert await submit_order(a)
    async with aclosing(attempts(a, "a.orders")) as assigned:
        await a.tasks.complete("order-1042", (await anext(assigned)).token, b"charged")
    await a.increment("a/charges", idempotency_key="charge-1042")
    await a.set_subscription("a.group", topic="a.orders")
    await a.set_subscription("a.ordered", topic="a.orders", ordered=True)
    for value in UNREAD:
        await a.publish("a.orders", value, key="ann", id=value.decode())


async def check_nothing_is_lost(a: Client) -> None:
    assert not await submit_order(a)
    await a.increment("a/charges", idempotency_key="charge-1042")
    assert (await a.get("a/charges")).kvs[0].value == b"1"
    assert (await a.publish("a.orders", "again", id="0")).repeated
    async with a.consume("a.group") as messages, a.subscribe("a.ordered") as changes:
        group = aiter(messages)
        ordered = aiter(changes)
        for value in UNREAD:
            message = await anext(group)
            change = await anext(ordered)
            assert (message.value, change.event.kv.value) == (value, value)
            assert await messages.done(message)
            assert await changes.done(change)


async def check_new_work_begins(a: Client) -> None:
    await a.put("a/large", LARGE, lease=(await a.lease_grant(60)).id)
    await a.set_subscription("a.new", topic="a.orders")
    await a.tasks.set_schedule("a.nightly", Task(queue="a.reports"), every=3600)
    await a.tasks.submit([Task(id="mail-1", queue="a.mail")])
    async with aclosing(attempts(a, "a.mail")) as assigned:
        await a.tasks.complete("mail-1", (await anext(assigned)).token)


@pytest.mark.parametrize("run_away", WAYS)
async def test_runaway_team_does_not_harm_the_other(teams: Teams, run_away: Way) -> None:
    async def run_until_refused() -> None:
        try:
            await run_away(teams)
            print("team b got no error")
        except errors.ClientError as error:
            print("team b got:", error)
            if isinstance(error, errors.NoSpace) or not ("quota" in str(error) or "the limit of" in str(error)):
                raise

    await begin_work(teams.a)
    async with in_background(run_until_refused()) as running:
        while not running.done():
            await teams.a.put("a/setting", "1")
            await asyncio.wait([running], timeout=0.02)
    print("the store holds", (await teams.root.status()).db_size, "bytes")
    await check_new_work_begins(teams.a)
    await check_nothing_is_lost(teams.a)
    assert not (await teams.root.alarms()).alarms
