"""Every writing call takes effect once, between its start and its return, and a refused one never does.

A *subject* is a key, a task, a user or the like that only one story writes. So its state is known: it is what the last
write has made it, or what a write of unknown outcome would make it. A *story* is a short sequence of writes in which a
later one undoes an earlier one, so that a second effect shows. The state is read now and then, and again at the end,
when every late copy of a request has arrived.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import aclosing, suppress
from datetime import timedelta
from typing import Any, Final, final

from kvstore.client import Client, txn
from kvstore.client.errors import ClientError, NotFound, PreconditionFailed, StaleAttempt
from kvstore.client.task_states import FINISHED
from kvstore.pb.tasks_pb2 import Task
from tests.support.workloads.base import OUTAGES, Workload, persistently

Call = Callable[[Client], Awaitable[Any]]
Story = Callable[["Subject"], Awaitable[None]]

_DAY: Final = 86_400  # longer than any run
_WRITERS: Final = 8
_CLIENTS: Final = 6


@final
class Writes(Workload):
    name = "writes"
    marks = ("write_returned", "write_refused", "write_unknown", "write_overtaken")

    async def run(self) -> None:
        self._clients = [self._new_client() for _ in range(_CLIENTS)]
        self._subjects: list[Subject] = []
        stories = [*self.rng.sample(KEY_STORIES, 2), *self.rng.sample(OTHER_STORIES, 3), conditional_task]
        async with asyncio.TaskGroup() as self.group:
            for _ in range(_WRITERS):
                self.group.create_task(self._tell(stories))
            if "pruning" not in self.testbed.faults:  # that fault sets the policy itself
                await self._change_retention()

    async def check(self) -> None:
        await asyncio.gather(*(subject.check() for subject in self._subjects))

    def _new_client(self) -> Client:
        is_patient = "time_jump" in self.testbed.faults and self.rng.chance(0.7)  # its calls outlast the jump
        return self.client("root", retry_writes=self.rng.chance(0.9), **({"timeout": 3600} if is_patient else {}))

    def any_client(self) -> Client:
        """Return a client. Now and then it is a new one, because the others have learned to avoid a sick member."""
        position = self.rng.below(_CLIENTS)
        if not self.testbed.is_stopping and self.rng.chance(0.04):
            self._clients[position] = self._new_client()
        return self._clients[position]

    def _new_subject(self, story: Story) -> Subject:
        self._subjects.append(Subject(self, f"{self.name}-{len(self._subjects):04}-{story.__name__}"))
        return self._subjects[-1]

    async def _tell(self, stories: list[Story]) -> None:
        while not self.testbed.is_stopping:
            story = self.rng.choice(stories)
            with suppress(Interrupted):
                await story(self._new_subject(story))
            await self.think(5)

    async def _change_retention(self) -> None:
        subject = self._new_subject(retention)
        while not self.testbed.is_stopping:
            with suppress(Interrupted):
                await retention(subject)
            await self.think(5)


class Interrupted(Exception):
    """Ends a story."""


@final
class Subject:
    read: Call  # The story sets this. It returns None for what does not exist.
    is_prunable = False  # a task that the store may delete once it is done

    def __init__(self, workload: Writes, name: str) -> None:
        self.workload = workload
        self.rng = workload.rng
        self.name = name
        self.key = f"{workload.name}/{name}"
        self._state: Any = None
        self._unknown_states: list[Any] = []
        self._history: list[str] = []

    async def persistently(self, call: Call) -> Any:
        return await persistently(lambda: call(self.workload.any_client()))

    async def write(self, call: Call, state: Any, is_right: Callable[[Any], object] = lambda _: True) -> None:
        """Make a call that leads to `state`, and whose result `is_right` checks. Raises Interrupted if it fails.

        The story overtakes a slow call whose effect another client has seen, so that retries meet the later writes.
        """
        await self._pause()
        has_taken_effect = False

        async def send() -> None:
            nonlocal has_taken_effect
            self._note(f"begins to write {state!r}")
            try:
                result = await call(self.workload.any_client())
            except ClientError as error:
                self._note(f"fails to write {state!r}: {error!r}, outcome_unknown={error.outcome_unknown}")
                # Each write is valid, so an error such as "already exists" shows that it has met a copy of itself.
                # Only an attempt can end without the story's doing, when its worker has no connection.
                self.expect(isinstance(error, (*OUTAGES, StaleAttempt)), "a valid write was rejected")
                self.expect(error.outcome_unknown or not has_taken_effect, "a refused write was applied")
                self.workload.mark("write_unknown" if error.outcome_unknown else "write_refused")
                if error.outcome_unknown and not has_taken_effect:
                    self._unknown_states.append(state)
            else:
                self._note(f"has written {state!r}")
                self.expect(is_right(result), f"a write has returned a wrong result\n{result!r}")
                self.workload.mark("write_returned")
                has_taken_effect = True

        is_new_state = state not in [self._state, *self._unknown_states]
        sending = self.workload.group.create_task(send())
        await asyncio.wait([sending], timeout=0.3)
        if is_new_state and not sending.done() and await self._shows_before_return(state, sending):
            self.workload.mark("write_overtaken")
            has_taken_effect = True
        else:
            await sending
        if not has_taken_effect:
            raise Interrupted
        self._state = state

    async def _shows_before_return(self, state: Any, sending: asyncio.Task[None]) -> bool:
        with suppress(TimeoutError):
            return await asyncio.wait_for(self.persistently(self.read), 0.5) == state and not sending.done()
        return False

    async def _pause(self) -> None:
        if not self._history:
            return
        if self.rng.chance(0.1):  # the next write could hide what a late copy does
            raise Interrupted
        if self.rng.chance(0.3):
            await self.check()
        await self.workload.think(0.5)

    async def check(self) -> None:
        state = await self.persistently(self.read)
        allowed = [self._state, *self._unknown_states]
        if self.is_prunable and "done" in allowed:
            allowed.append(None)
        self.expect(state in allowed, f"a write was lost, applied twice or applied late\n{state!r} is not in {allowed}")

    def expect(self, condition: object, complaint: str) -> None:
        self.workload.expect(condition, "\n    ".join([f"{self.name}: {complaint}", *self._history[-10:]]))

    def _note(self, text: str) -> None:
        self._history.append(f"{self.workload.testbed.now():.3f} s: {text}")
        self.workload.testbed.note(f"{self.name} {text}")


def _first(values: Iterable[Any]) -> Any:
    return next(iter(values), None)


# Keys and leases


def _own_key(subject: Subject, name: str | bytes = "") -> str | bytes:
    """Return the subject's key. Its state is its version, which counts the writes."""
    name = name or subject.key

    async def version(client: Client) -> Any:
        return _first(kv.version for kv in (await client.get(name)).kvs)

    subject.read = version
    return name


async def key(subject: Subject) -> None:
    name = _own_key(subject)
    is_absent = [txn.version(name).equals(0)]
    put = txn.put(name)
    await subject.write(lambda client: client.put(name, prev_kv=True), 1, lambda result: result.prev_kv is None)
    await subject.write(lambda client: client.delete(name), None, lambda result: result.deleted == 1)
    await subject.write(lambda client: client.txn(is_absent, [put]), 1, lambda result: result.succeeded)
    # This one must not be taken for a read, which is retried without an idempotency key.
    hidden_put = subject.rng.choice([put, txn.txn([], [put], [])])
    await subject.write(lambda client: client.txn(is_absent, [txn.get(name)], [hidden_put]), 2)


async def counter(subject: Subject) -> None:
    name = _own_key(subject)
    await subject.write(lambda client: client.increment(name, maximum=1), 1, lambda value: value == 1)
    await subject.write(lambda client: client.txn(then=[txn.increment(name)]), 2)
    testbed = subject.workload.testbed
    if testbed.has_true_time and "time_jump" not in testbed.faults:  # a program's own key lasts five minutes
        repeats: list[Call] = [
            lambda client: client.increment(name, idempotency_key=subject.name),
            lambda client: client.put(name, idempotency_key=subject.name),
            lambda client: client.put(name, ttl=_DAY, idempotency_key=subject.name),
            lambda client: client.txn(then=[txn.put(name)], idempotency_key=subject.name),
        ]
        for call in [subject.rng.choice(repeats)] * 2:
            await subject.write(call, 3)


async def batched_message(subject: Subject) -> None:
    _own_key(subject, txn.message(subject.name, "").key)

    async def publish_in_batch(client: Client) -> None:
        calls = [client.publish(topic, "text") for topic in (Writes.name, Writes.name, subject.name)]
        *_, result = await asyncio.gather(*calls, return_exceptions=True)
        if isinstance(result, BaseException):
            raise result

    await subject.write(publish_in_batch, 1)
    await subject.write(publish_in_batch, 2)


async def key_with_ttl(subject: Subject) -> None:
    name = subject.key

    async def days_left(client: Client) -> Any:
        ttl = await client.ttl(name)
        return ttl and round(ttl / _DAY)

    subject.read = days_left
    await subject.write(lambda client: client.put(name, ttl=_DAY), 1)
    await subject.write(lambda client: client.expire(name, timedelta(days=2)), 2, bool)
    await subject.write(lambda client: client.put(name, "0", keep_ttl=True), 2)
    await subject.write(lambda client: client.increment(name, ttl=_DAY), 2, lambda value: value == 1)
    await subject.write(lambda client: client.expire(name, None), None, bool)


async def lease(subject: Subject) -> None:
    lease_id = 1 + subject.rng.below(2**40)

    async def granted_ttl(client: Client) -> Any:
        if subject.rng.chance(0.5):
            return (await client.lease_time_to_live(lease_id)).granted_ttl or None
        with suppress(NotFound):
            return (await client.lease_keep_alive_once(lease_id)).ttl

    subject.read = granted_ttl
    await subject.write(lambda client: client.lease_grant(_DAY, lease_id), _DAY)
    await subject.write(lambda client: client.lease_revoke(lease_id), None)
    await subject.write(lambda client: client.lease_grant(2 * _DAY, lease_id), 2 * _DAY)


# Tasks and subscriptions


def _own_task(subject: Subject) -> Task:
    """Return the subject's task, which has a queue of its own."""
    task_id = subject.rng.choice(["", "", subject.name])  # `submit` fills in an empty id
    task = Task(id=task_id, queue=subject.name, name="task", retries=100, backoff_ms=50)

    async def read(client: Client) -> Any:
        with suppress(NotFound):
            info = await client.tasks.get(task.id or subject.name, exact=True)
            return info.state if info.state in FINISHED else "open"

    subject.read = read
    # A nearly full store deletes a completed task that has a generated id and no result.
    subject.is_prunable = not task_id and "full_store" in subject.workload.testbed.faults
    return task


async def cancelled_task(subject: Subject) -> None:
    task = _own_task(subject)
    await subject.write(lambda client: client.tasks.submit([task]), "open")
    await subject.write(lambda client: client.tasks.cancel(task.id), "cancelled")
    if subject.rng.chance(0.3):
        await subject.write(lambda client: client.tasks.submit([task]), "open")


async def conditional_task(subject: Subject) -> None:
    """Every seed has this story. Most calls of `client.tasks` hide a second effect, but these count theirs."""
    name = _own_key(subject)
    count = [txn.increment(name)]
    if_sixth = txn.txn([txn.version(name).equals(5)], count, count)
    for version in range(1, 7):
        await subject.write(lambda client: client.tasks.submit([Task(queue=Writes.name, name="a")], if_sixth), version)


async def _next_token(subject: Subject, worker: int, after: int) -> int:
    """Wait for the fencing token of the worker's next attempt."""
    stream = subject.workload.any_client().tasks.work(worker, [subject.name], 1)
    async with aclosing(aiter(stream)) as responses:
        async for response in responses:
            for attempt in response.attempts:
                if attempt.token > after:
                    return attempt.token
    raise AssertionError("the worker's stream has closed")


async def retried_task(subject: Subject) -> None:
    task = _own_task(subject)
    worker = await subject.persistently(lambda client: client.lease_grant(_DAY))
    await subject.write(lambda client: client.tasks.submit([task]), "open")
    token = 0
    if subject.rng.chance(0.6):
        token = await _next_token(subject, worker.id, after=token)
        await subject.write(lambda client: client.tasks.fail(task.id, token, is_final=True), "failed")
        await subject.write(lambda client: client.tasks.retry(task.id), "open")

    async def complete_many(client: Client) -> None:
        await client.tasks.complete_many([(task.id, token)])
        if await subject.persistently(subject.read) == "open":
            raise StaleAttempt("this call skips a stale attempt without an error")

    token = await _next_token(subject, worker.id, after=token)
    endings = [
        (lambda client: client.tasks.fail(task.id, token, is_final=True), "failed"),
        (lambda client: client.tasks.complete(task.id, token), "done"),
        (complete_many, "done"),
    ]
    await subject.write(*subject.rng.choice(endings))


async def queue(subject: Subject) -> None:
    async def concurrency(client: Client) -> Any:
        return _first(info.concurrency for info in await client.tasks.queues(subject.name))

    subject.read = concurrency
    await subject.write(lambda client: client.tasks.set_queue(subject.name, concurrency=1), 1)
    await subject.write(lambda client: client.tasks.set_queue(subject.name, concurrency=2), 2)


async def schedule(subject: Subject) -> None:
    name = subject.name
    task = Task(queue=name, name="task")

    async def interval(client: Client) -> Any:
        return _first(info.every for info in await client.tasks.schedules(name=name))

    subject.read = interval
    await subject.write(lambda client: client.tasks.set_schedule(name, task, every=_DAY), _DAY)
    await subject.write(lambda client: client.tasks.delete_schedule(name), None)
    await subject.write(lambda client: client.tasks.set_schedule(name, task, every=2 * _DAY), 2 * _DAY)


async def subscription(subject: Subject) -> None:
    name = subject.name
    is_ordered = subject.rng.chance(0.5)

    async def retries(client: Client) -> Any:
        return _first(info.retries for info in await client.tasks.subscriptions() if info.name == name)

    subject.read = retries
    await subject.write(lambda client: client.set_subscription(name, name, ordered=is_ordered, retries=1), 1)
    await subject.write(lambda client: client.tasks.delete_subscription(name), None)
    await subject.write(lambda client: client.set_subscription(name, name, ordered=is_ordered, retries=2), 2)


# Administration


async def quota(subject: Subject) -> None:
    prefix = f"{subject.key}/".encode()

    async def max_keys(client: Client) -> Any:
        quotas = await client.quotas()
        return _first(quota.max_keys for quota in quotas.prefixes if quota.prefix == prefix)

    subject.read = max_keys
    await subject.write(lambda client: client.set_prefix_quota(prefix, max_keys=1), 1)
    await subject.write(lambda client: client.remove_prefix_quota(prefix), None, bool)
    await subject.write(lambda client: client.set_prefix_quota(prefix, max_keys=2), 2)


async def user(subject: Subject) -> None:
    name = subject.name

    async def count_roles(client: Client) -> Any:
        with suppress(PreconditionFailed):
            return len((await client.auth.user_get(name)).names)

    subject.read = count_roles
    await subject.write(lambda client: client.auth.user_add(name, "first"), 0)
    await subject.write(lambda client: client.auth.user_grant_role(name, "root"), 1)
    await subject.write(lambda client: client.auth.user_revoke_role(name, "root"), 0)
    await subject.write(lambda client: client.auth.user_change_password(name, "second"), 0)
    await subject.write(lambda client: client.auth.user_delete(name), None)


async def role(subject: Subject) -> None:
    name = subject.name

    async def count_permissions(client: Client) -> Any:
        with suppress(PreconditionFailed):
            return len((await client.auth.role_get(name)).permissions)

    subject.read = count_permissions
    await subject.write(lambda client: client.auth.role_add(name), 0)
    await subject.write(lambda client: client.auth.role_grant_permission(name, "read", name), 1)
    await subject.write(lambda client: client.auth.role_revoke_permission(name, name), 0)
    await subject.write(lambda client: client.auth.role_delete(name), None)


# A cluster has only one retention policy. These sizes make no difference to the other workloads.


async def retention(subject: Subject) -> None:
    size = 2**30 + subject.rng.below(2**20)

    async def read(client: Client) -> Any:
        policy = await client.history_retention()
        return None if policy.is_default else policy.size

    subject.read = read
    await subject.write(lambda client: client.set_history_retention(size), size)


KEY_STORIES: Final[list[Story]] = [key, counter, batched_message, key_with_ttl, lease]
OTHER_STORIES: Final[list[Story]] = [cancelled_task, retried_task, queue, schedule, subscription, quota, user, role]
