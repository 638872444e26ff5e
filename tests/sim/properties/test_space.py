"""The three rules of space hold on a real member, with random quotas, policies and loads.

1. A quota refuses new work, for a reason that it has. It never holds up work that is under way.
2. Only retention deletes, and an id stays taken. The smaller quota of a member or a restored cluster deletes nothing.
3. No queue or topic takes the last of the store.

A third of the seeds have a store that the load fills. In the others, only the quotas of prefixes can refuse.
"""

import asyncio
import random
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import dataclass
from itertools import count

import pytest

from kvstore.client import Client, errors
from kvstore.embedded import Member
from kvstore.pb.tasks_pb2 import Task
from kvstore.queues.space import task_pruning
from tests.kvstore.store.live import Live
from tests.kvstore.store.space.clusters import join, restart, restored, run_retention
from tests.support.seed import tiered
from tests.support.waiting import until

NAMES = ("a", "b", "c")  # each is a queue and a topic
STEPS = 100
TASK_OVERHEAD = 400  # more than the store adds to a task's payload
REFUSALS = (errors.QuotaExceeded, errors.NoSpace)


@dataclass
class Submitted:
    queue: str
    size: int
    is_kept: bool
    state: str = "waiting"
    result: bytes = b""


class Load:
    """Sends random requests, and remembers what the member has accepted."""

    def __init__(self, client, rng, is_small):
        self.client = client
        self.rng = rng
        self.is_small = is_small
        self.numbers = count()
        self.tasks = {}
        self.keys = {name: set() for name in NAMES}
        self.backlog_limits = {}
        self.finished_limits = {}
        self.limited_topics = set()
        self.attempts = {}
        self.consumers = {}
        self.unread = dict.fromkeys(NAMES, 0)
        self.refusals = 0

    async def set_limits(self):
        client = self.client
        rng = self.rng
        for name in NAMES[1:] if self.is_small else NAMES:
            limit = self.backlog_limits[name] = rng.choice([20_000, 100_000, 400_000])
            await client.set_prefix_quota(f"kvstore/tasks/{name}", max_bytes=limit)
            await client.set_prefix_quota(f"kvstore/topics/{name}/", max_keys=rng.choice([0, 10, 30]))
            if rng.random() < 0.3:
                limit = self.finished_limits[name] = rng.choice([50_000, 300_000])
                await client.set_prefix_quota(f"kvstore/tasks/{name}", max_finished_bytes=limit)
            if rng.random() < 0.3:
                self.limited_topics.add(name)
                await client.set_topic_limits(name, max_messages=rng.choice([5, 50]))

    async def connect(self, stack):
        for name in NAMES:
            lease = await self.client.lease_grant(3600)
            stream = await stack.enter_async_context(aclosing(aiter(self.client.tasks.work(lease.id, [name], 1))))
            attempts = (attempt async for response in stream for attempt in response.attempts)
            self.attempts[name] = await stack.enter_async_context(aclosing(attempts))
            if name not in self.limited_topics:
                consumer = await stack.enter_async_context(self.client.consume(name, topic=name))
                self.consumers[name] = consumer, aiter(consumer)

    def size(self):
        return self.rng.choice([0, 500, 8_000, 40_000])

    def new_task(self, queue):
        keep_ms = self.rng.choice([0, 3_600_000])
        return Task(id=f"task {next(self.numbers)}", queue=queue, payload=bytes(self.size()), keep_ms=keep_ms)

    def accept(self, task):
        self.tasks[task.id] = Submitted(task.queue, len(task.payload), bool(task.keep_ms))

    def tasks_in(self, queue, *states):
        return [task for task in self.tasks.values() if task.queue == queue and task.state in states]

    def has_reason_to_refuse(self, queue):
        backlog = sum(TASK_OVERHEAD + task.size for task in self.tasks_in(queue, "waiting", "failed"))
        done = self.tasks_in(queue, "done")
        kept = 2 * TASK_OVERHEAD * len(done) + sum(task.size + len(task.result) for task in done if task.is_kept)
        return backlog > self.backlog_limits[queue] or kept > self.finished_limits.get(queue, kept)

    async def burst(self, calls):
        """Return whether each call was accepted."""
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        for error in [outcome for outcome in outcomes if isinstance(outcome, BaseException)]:
            assert isinstance(error, REFUSALS if self.is_small else errors.QuotaExceeded)
            self.refusals += 1
        return [not isinstance(outcome, BaseException) for outcome in outcomes]

    async def submit(self, queue):
        backlog = sum(task.size for task in self.tasks_in(queue, "waiting", "failed"))
        tasks = [self.new_task(queue) for _ in range(self.rng.choice([1, 3, 30]))]
        accepted = await self.burst([self.client.tasks.submit([task]) for task in tasks])
        for task, is_accepted in zip(tasks, accepted, strict=True):
            if is_accepted:
                self.accept(task)
        if backlog > self.backlog_limits.get(queue, backlog):
            assert not any(accepted), "rule 1: a full backlog has taken a task"
        if not all(accepted) and not self.is_small:
            assert self.has_reason_to_refuse(queue), "rule 1: a task was refused below its limits"

    async def work(self, queue):
        for _ in self.tasks_in(queue, "waiting")[:5]:
            attempt = await anext(self.attempts[queue])
            try:
                await self.report(attempt)
            except errors.RateLimited:
                assert self.is_small, "rule 1: a quota has held up an attempt"
                await self.client.tasks.complete(attempt.task.id, attempt.token)  # rule 3: acknowledgements work
                self.tasks[attempt.task.id].state = "done"

    async def report(self, attempt):
        id_ = attempt.task.id
        task = self.tasks[id_]
        if self.rng.random() < 0.15:
            await self.client.tasks.fail(id_, attempt.token, "e" * 3000, is_final=True)
            task.state = "failed"
            task.size += 3000
            return
        result = bytes(self.size())
        following = [self.new_task(self.rng.choice(NAMES))] if self.rng.random() < 0.2 else []
        await self.client.tasks.complete(id_, attempt.token, result, tasks=following)
        task.state = "done"
        task.result = result
        for follow_up in following:
            self.accept(follow_up)

    async def publish(self, topic):
        keys = [str(next(self.numbers)) for _ in range(self.rng.choice([1, 10]))]
        accepted = await self.burst([self.client.publish(topic, bytes(self.size()), key=key) for key in keys])
        self.keys[topic] |= {key for key, is_accepted in zip(keys, accepted, strict=True) if is_accepted}
        self.unread[topic] += sum(accepted)

    async def consume(self, topic):
        while topic in self.consumers and self.unread[topic]:
            consumer, messages = self.consumers[topic]
            assert await consumer.done(await anext(messages))
            self.unread[topic] -= 1

    async def check_keys_and_locks(self):
        assert not (await self.client.alarms()).alarms, "rule 3: queues and topics have filled the store"
        await self.client.put("setting", bytes(5000))
        async with self.client.lock("leader"):
            pass

    async def check_nothing_else_is_deleted(self):
        for id_, task in self.tasks.items():
            again = await self.client.tasks.submit([Task(id=id_, queue=task.queue)])
            assert again.duplicates, "rule 2: an id is free again"
            result = None
            with suppress(errors.NotFound):
                result = (await self.client.tasks.get(id_)).result
            has_policy = task.queue in self.finished_limits
            may_be_pruned = has_policy and task.state == "done" and not task.is_kept
            assert result == task.result or may_be_pruned, "rule 2: a task was pruned without a policy"
        for topic in [] if self.is_small else set(NAMES) - self.limited_topics:
            left = await self.client.get(f"kvstore/topics/{topic}/", prefix=True)
            assert left.count == len(self.keys[topic]), "rule 2: topic keys were deleted without a policy"

    async def await_retention(self):
        """Wait for two rounds of the slowest job, so that whatever would delete data has had its turn."""

        async def is_dropped():
            return (await self.client.get("kvstore/topics/probe/", prefix=True)).count == 1

        await self.client.set_topic_limits("probe", max_messages=1)
        for key in "abc":
            await self.client.publish("probe", "", key=key)
            await until(is_dropped)


@pytest.mark.slow
@pytest.mark.parametrize("seed", tiered(range(60), in_ci=2))
async def test_the_three_rules_hold(seed, monkeypatch):
    monkeypatch.setattr(task_pruning, "TASK_AGE_MS_MIN", 0)
    monkeypatch.setattr(errors.RateLimited, "retry_after", 3600)  # the client raises it instead of waiting
    rng = random.Random(seed)
    is_small = seed % 3 == 0
    with Member(quota_backend_bytes=rng.choice([1, 2]) << (20 if is_small else 30)) as member:
        async with Client(member.address, timeout=60) as client, AsyncExitStack() as stack:
            await client.set_unread_retention(1 << 30)
            load = Load(client, rng, is_small)
            await load.set_limits()
            await load.connect(stack)
            for _ in range(STEPS):
                action = rng.choice([load.submit, load.submit, load.work, load.work, load.publish, load.consume])
                await action(rng.choice(NAMES))
                await load.check_keys_and_locks()
            assert load.refusals, "the load has reached no limit"
            if not is_small:
                await load.await_retention()
            await load.check_nothing_else_is_deleted()


async def stored(member):
    """Return the topic keys, the results of tasks, and the revision at which the history begins."""
    async with Client(member.url, timeout=60) as client:
        keys = await client.get("kvstore/topics/", prefix=True, keys_only=True)
        tasks, _ = await client.tasks.find(state="done")
        results = {task.id: len((await client.tasks.get(task.id)).result) for task in tasks}
        return [kv.key for kv in keys.kvs], results, member.server.store.history.first_revision


@pytest.mark.slow
@pytest.mark.parametrize("seed", tiered(range(12), in_ci=1))
async def test_no_join_restart_or_restore_deletes_data(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(task_pruning, "TASK_AGE_MS_MIN", 0)
    rng = random.Random(seed)
    async with AsyncExitStack() as clusters:
        live = await clusters.enter_async_context(Live(tmp_path, 1, quota_backend_bytes=64 << 20))
        async with Client(live.running[0].url, timeout=60) as client, AsyncExitStack() as stack:
            load = Load(client, rng, is_small=False)
            await load.connect(stack)
            for name in NAMES * 3:
                for action in (load.submit, load.work, load.publish, load.consume):
                    await action(name)
        before = await stored(live.running[0])
        used_bytes = live.running[0].server.quota.used_bytes

        for event in rng.sample(["join", "restart", "backup", "snapshot"], 4):
            quota = int(used_bytes * rng.choice([0.1, 0.5, 1.1]))
            if event == "join":
                await join(live, quota_backend_bytes=quota)
            elif event == "restart":
                await restart(live.running[0], quota_backend_bytes=quota)
            else:
                is_complete = event == "backup"
                live = await restored(
                    live.running[0], tmp_path / event, is_complete=is_complete, quota_backend_bytes=quota
                )
                await clusters.aclose()
                await clusters.enter_async_context(live)
            await live.leader()
            await run_retention(live)
            assert await stored(live.running[0]) == before, f"rule 2: a {event} with a smaller quota has deleted data"
