"""Stories: short sequences of writes to one subject, each with the state to which it leads.

A later write undoes an earlier one, so that a late copy of the earlier write shows. Together with locks.py and
streams.py, the stories must send every writing RPC (coverage.py).
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import aclosing
from typing import Any, Final

from kvstore.client import Client, txn
from kvstore.client.errors import NotFound, PreconditionFailed, StaleAttempt
from kvstore.client.task_ids import new_id
from kvstore.client.task_states import FINISHED
from kvstore.pb.tasks_pb2 import Task
from tests.sim.client.subject import Subject

Story = Callable[[Subject], Awaitable[None]]

KEYS: Final = "keys/"  # the prefix that streams.py reads
_HOUR: Final = 3600  # longer than any run


def _first(values: Iterable[Any]) -> Any:
    return next(iter(values), None)


# Keys and leases


def _own_key(subject: Subject) -> str:
    """Return the subject's key. Its state is its value and its version, which counts the writes."""
    name = KEYS + subject.name

    async def read(client: Client) -> Any:
        result = await client.get(name)
        return _first((kv.value, kv.version) for kv in result.kvs)

    subject.read = read
    return name


async def key(subject: Subject) -> None:
    name = _own_key(subject)
    await subject.write(lambda client: client.put(name, "a"), (b"a", 1))
    deletion = await subject.write(lambda client: client.delete(name), None)
    subject.expect(deletion.deleted == 1, "the delete has returned the response to a second copy")
    is_absent = [txn.version(name).equals(0)]
    creation = await subject.write(lambda client: client.txn(is_absent, [txn.put(name, "b")]), (b"b", 1))
    subject.expect(creation.succeeded, "the txn has returned the response to a second copy")


async def counter(subject: Subject) -> None:
    name = _own_key(subject)
    await subject.write(lambda client: client.increment(name), (b"1", 1))
    await subject.write(lambda client: client.txn(then=[txn.increment(name)]), (b"2", 2))
    for _ in range(2):
        value = await subject.write(lambda client: client.increment(name, idempotency_key=name), (b"3", 3))
        subject.expect(value == 3, f"the increment has returned {value}")


async def batched_message(subject: Subject) -> None:
    topic = subject.name

    async def count(client: Client) -> Any:
        result = await client.get(txn.message(topic, "").key)
        return _first(kv.version for kv in result.kvs)

    async def publish_in_batch(client: Client) -> None:
        calls = [client.publish(name, "text") for name in ("other", "other", topic)]
        *_, result = await asyncio.gather(*calls, return_exceptions=True)
        if isinstance(result, BaseException):
            raise result

    subject.read = count
    await subject.write(publish_in_batch, 1)
    await subject.write(publish_in_batch, 2)


async def key_with_ttl(subject: Subject) -> None:
    name = KEYS + subject.name

    async def hours_left(client: Client) -> Any:
        result = await client.txn(then=[txn.ttl(name)])
        return _first(round(response.ttl / _HOUR) for response in result.responses if response.exists)

    subject.read = hours_left
    await subject.write(lambda client: client.put(name, ttl=_HOUR), 1)
    await subject.write(lambda client: client.expire(name, 2 * _HOUR), 2)
    await subject.write(lambda client: client.expire(name, 3 * _HOUR), 3)


async def lease(subject: Subject) -> None:
    lease_id = 1 + subject.callers.rng.below(2**40)

    async def granted_ttl(client: Client) -> Any:
        return (await client.lease_time_to_live(lease_id)).granted_ttl or None

    subject.read = granted_ttl
    await subject.write(lambda client: client.lease_grant(_HOUR, lease_id), _HOUR)
    await subject.write(lambda client: client.lease_revoke(lease_id), None)
    await subject.write(lambda client: client.lease_grant(2 * _HOUR, lease_id), 2 * _HOUR)


# Tasks and subscriptions


def _own_task(subject: Subject) -> Task:
    """Return the subject's task, which has a queue of its own."""
    task_id = subject.callers.rng.choice([new_id(), new_id(), subject.name])
    task = Task(id=task_id, queue=subject.name, name="task", retries=100, backoff_ms=50)

    async def read(client: Client) -> Any:
        try:
            info = await client.tasks.get(task.id)
        except NotFound:
            return None
        return info.state if info.state in FINISHED else "open"

    subject.read = read
    return task


async def cancelled_task(subject: Subject) -> None:
    task = _own_task(subject)
    await subject.write(lambda client: client.tasks.submit([task]), "open")
    await subject.write(lambda client: client.tasks.cancel(task.id), "cancelled")
    if subject.callers.rng.chance(0.3):
        await subject.write(lambda client: client.tasks.submit([task]), "open")


async def _next_token(subject: Subject, worker: int, after: int) -> int:
    """Wait for the fencing token of the worker's next attempt."""
    stream = subject.callers.pick().tasks.work(worker, [subject.name], 1)
    async with aclosing(aiter(stream)) as responses:
        async for response in responses:
            for attempt in response.attempts:
                if attempt.token > after:
                    return attempt.token
    raise AssertionError("the worker's stream has closed")


async def retried_task(subject: Subject) -> None:
    task = _own_task(subject)
    worker = await subject.callers.persistently(lambda client: client.lease_grant(_HOUR))
    await subject.write(lambda client: client.tasks.submit([task]), "open")
    token = 0
    if subject.callers.rng.chance(0.6):
        token = await _next_token(subject, worker.id, after=token)
        await subject.write(lambda client: client.tasks.fail(task.id, token, is_final=True), "failed")
        await subject.write(lambda client: client.tasks.retry(task.id), "open")

    async def complete_many(client: Client) -> None:
        await client.tasks.complete_many([(task.id, token)])
        if await subject.callers.persistently(subject.read) == "open":
            raise StaleAttempt("this call skips a stale attempt without an error")

    token = await _next_token(subject, worker.id, after=token)
    endings = [
        (lambda client: client.tasks.fail(task.id, token, is_final=True), "failed"),
        (lambda client: client.tasks.complete(task.id, token), "done"),
        (complete_many, "done"),
    ]
    await subject.write(*subject.callers.rng.choice(endings))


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
    await subject.write(lambda client: client.tasks.set_schedule(name, task, every=_HOUR), _HOUR)
    await subject.write(lambda client: client.tasks.delete_schedule(name), None)
    await subject.write(lambda client: client.tasks.set_schedule(name, task, every=2 * _HOUR), 2 * _HOUR)


async def subscription(subject: Subject) -> None:
    name = subject.name
    is_ordered = subject.callers.rng.chance(0.5)

    async def retries(client: Client) -> Any:
        return _first(info.retries for info in await client.tasks.subscriptions() if info.name == name)

    subject.read = retries
    await subject.write(lambda client: client.set_subscription(name, name, ordered=is_ordered, retries=1), 1)
    await subject.write(lambda client: client.tasks.delete_subscription(name), None)
    await subject.write(lambda client: client.set_subscription(name, name, ordered=is_ordered, retries=2), 2)


# Administration


async def quota(subject: Subject) -> None:
    prefix = f"{subject.name}/".encode()

    async def max_keys(client: Client) -> Any:
        quotas = await client.quotas()
        return _first(quota.max_keys for quota in quotas.prefixes if quota.prefix == prefix)

    subject.read = max_keys
    await subject.write(lambda client: client.set_prefix_quota(prefix, max_keys=1), 1)
    was_removed = await subject.write(lambda client: client.remove_prefix_quota(prefix), None)
    subject.expect(was_removed, "the removal has returned the response to a second copy")
    await subject.write(lambda client: client.set_prefix_quota(prefix, max_keys=2), 2)


async def user(subject: Subject) -> None:
    name = subject.name

    async def count_roles(client: Client) -> Any:
        try:
            return len((await client.auth.user_get(name)).names)
        except PreconditionFailed:
            return None

    subject.read = count_roles
    await subject.write(lambda client: client.auth.user_add(name, "first"), 0)
    await subject.write(lambda client: client.auth.user_grant_role(name, "root"), 1)
    await subject.write(lambda client: client.auth.user_revoke_role(name, "root"), 0)
    await subject.write(lambda client: client.auth.user_change_password(name, "second"), 0)
    await subject.write(lambda client: client.auth.user_delete(name), None)


async def role(subject: Subject) -> None:
    name = subject.name

    async def count_permissions(client: Client) -> Any:
        try:
            return len((await client.auth.role_get(name)).permissions)
        except PreconditionFailed:
            return None

    subject.read = count_permissions
    await subject.write(lambda client: client.auth.role_add(name), 0)
    await subject.write(lambda client: client.auth.role_grant_permission(name, "read", name), 1)
    await subject.write(lambda client: client.auth.role_revoke_permission(name, name), 0)
    await subject.write(lambda client: client.auth.role_delete(name), None)


async def retention(subject: Subject) -> None:
    size = 2**30 + subject.callers.rng.below(2**20)

    async def read(client: Client) -> Any:
        policy = await client.history_retention()
        return None if policy.is_default else policy.size

    subject.read = read
    await subject.write(lambda client: client.set_history_retention(size), size)


async def access(subject: Subject) -> None:
    is_needed = subject.callers.rng.chance(0.5)

    async def read(client: Client) -> Any:
        return (await client.auth.access()).workers_need_write or None

    subject.read = read
    await subject.write(lambda client: client.auth.set_access(workers_need_write=is_needed), is_needed or None)


# Each of these is told many times, about a new subject each time.
STORIES: Final[tuple[Story, ...]] = (
    *(key, counter, batched_message, key_with_ttl, lease),
    *(cancelled_task, retried_task, queue, schedule, subscription),
    *(quota, user, role),
)
# A cluster has only one of each of these settings.
SETTINGS: Final[tuple[Story, ...]] = (retention, access)
