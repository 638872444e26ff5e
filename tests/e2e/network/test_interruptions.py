"""A table: each kind of call and stream, against each way and moment in which its connection can end or stall.

Each cell has a relay and a client of its own, and checks that nothing is lost or repeated. `make test-slow` runs a
sample with each kind, way and moment, and `make test-all` runs all cells.
"""

import asyncio
import itertools
import threading
import traceback
from concurrent.futures import Future
from contextlib import AsyncExitStack, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest

from kvstore.client import CaughtUp, Client, SyncClient, txn
from kvstore.tasks import App, Worker, current
from kvstore.tasks.workflows import step, wait_for
from tests.support.cluster import Cluster
from tests.support.relay import MOMENTS, WAYS, Relay
from tests.support.seed import tries_all
from tests.support.waiting import until

AT_ONCE = 30
WORKERS_AT_ONCE = 6  # workers share this event loop, and one that needs two seconds to reconnect loses its tasks
SAMPLED = 17  # one cell in so many; it has no factor in common with the table's sides
CALL_SECONDS = 60.0
VALUES = [b"0", b"1", b"2"]
LARGE = 700_000  # a member sends values of this size in several messages


async def in_daemon_thread(function, *arguments):
    """A failed cell may leave its call blocked, and the loop's shutdown would wait forever for an executor's thread."""

    def run():
        try:
            result.set_result(function(*arguments))
        except BaseException as error:
            result.set_exception(error)

    result = Future()
    result.set_running_or_notify_cancel()
    threading.Thread(target=run, daemon=True).start()
    return await asyncio.wrap_future(result)


class Threaded:
    """Lets the code of a cell use a blocking object as it uses its asyncio twin."""

    def __init__(self, get):
        self._get = get

    @staticmethod
    def of(value):
        return Threaded(lambda: value)

    def __getattr__(self, name):
        found = getattr(self._get(), name)
        if name == "tasks":
            return Threaded.of(found)
        return (lambda *args, **kwargs: Threaded(partial(found, *args, **kwargs))) if callable(found) else found

    def __await__(self):
        found = yield from in_daemon_thread(self._get).__await__()
        return Threaded.of(found) if hasattr(found, "__iter__") and not isinstance(found, tuple | list) else found

    async def __aenter__(self):
        self._entered = await in_daemon_thread(self._get)
        return Threaded.of(await in_daemon_thread(self._entered.__enter__))

    async def __aexit__(self, *raised):
        await in_daemon_thread(self._entered.__exit__, *raised)

    async def __aiter__(self):
        items = await in_daemon_thread(lambda: iter(self._get()))
        while (item := await in_daemon_thread(next, items, None)) is not None:
            yield item


@dataclass
class Cell:
    name: str  # for keys, topics and queues
    way: str
    moment: str
    relay: Relay
    direct: Client  # it bypasses the relay
    client: Any = None

    def arm(self, *methods):
        self.relay.arm(self.way, self.moment, tuple(f"/{method}" for method in methods))

    async def versions(self):
        return [kv.version for kv in (await self.direct.get(f"{self.name}/", prefix=True)).kvs]

    async def fill(self):
        """Write VALUES through the relay, and then a last one, which a repeated value would come before."""
        for value in (*VALUES, b"end"):
            await self.client.put(f"{self.name}/{value.decode()}", value)


async def get(cell):
    await cell.direct.put(cell.name, "there")
    cell.arm("Range")
    assert (await cell.client.get(cell.name)).value == b"there"


async def get_range(cell):
    await cell.fill()
    cell.arm("Range")
    assert len((await cell.client.get(f"{cell.name}/", prefix=True)).kvs) == 4


async def put(cell):
    cell.arm("Put", "PutMany")
    await asyncio.gather(*(cell.client.put(f"{cell.name}/{number}", "once") for number in range(3)))
    assert await cell.versions() == [1, 1, 1]


async def delete(cell):
    await cell.direct.put(cell.name, "there")
    cell.arm("DeleteRange")
    assert (await cell.client.delete(cell.name)).deleted == 1


async def transaction(cell):
    cell.arm("Txn")
    assert (await cell.client.txn([txn.version(cell.name).equals(0)], [txn.put(cell.name, "first")])).succeeded


async def increment(cell):
    cell.arm("Increment")
    await cell.client.increment(cell.name)
    assert (await cell.direct.get(cell.name)).value == b"1"


async def publish(cell):
    cell.arm("Put")
    await cell.client.publish(cell.name, "once")
    await cell.direct.publish(cell.name, "end")
    async with cell.direct.subscribe(cell.name, topic=cell.name) as changes:
        assert await until_end(changes, partial(acknowledge, changes)) == [b"once"]


async def grant(cell):
    cell.arm("LeaseGrant")
    number = 1000 + int(cell.name.rpartition("-")[2])
    assert (await cell.client.lease_grant(600, lease=number)).id == number


async def acknowledge(changes, change):
    await changes.done(change)
    return change.event.kv.value


async def until_end(items, value_of):
    found = []
    async for item in items:
        if not isinstance(item, CaughtUp):
            if (value := await value_of(item)) == b"end":
                return found
            found.append(value)
    raise AssertionError(f"the stream has ended after {found}")


async def value_of(item):
    return getattr(item, "event", item).kv.value


async def watch(cell):
    cell.arm("Watch")
    async with cell.client.watch(f"{cell.name}/", prefix=True) as changes:
        await cell.fill()
        assert await until_end(changes.events(), value_of) == VALUES


async def follow(cell):
    first = (await cell.direct.put(cell.name, "")).header.revision
    cell.arm("Follow")
    changes = cell.client.follow(f"{cell.name}/", prefix=True, from_revision=first)
    assert (await asyncio.gather(until_end(changes, value_of), cell.fill()))[0] == VALUES


def reading(method, read):
    async def kind(cell):
        cell.arm(method)
        assert [key async for key in read(cell.client)] == [b"large/%d" % number for number in range(3)]

    kind.__name__ = read.__name__
    return kind


async def get_stream(client):
    async for kv in client.get_stream("large/", prefix=True):
        yield kv.key


async def history(client):
    async for change in client.history("large/", prefix=True):
        yield change.event.kv.key


async def state_at(client):
    async for kv in await client.state_at("large/", prefix=True):
        yield kv.key


async def diff(client):
    async for difference in await client.diff("large/", prefix=True, from_revision=1):
        yield difference.key


async def session(cell):
    cell.arm("LeaseKeepAlive")
    async with cell.client.session() as kept:
        await until(lambda: cell.relay.strikes)
        async with cell.client.lease_keep_alive(kept.lease):  # it is entered after a renewal
            assert not kept.is_lost


async def busy_session(cell):
    """The client goes on sending, so the connection is not idle."""
    async with cell.client.session() as kept:
        cell.arm("Put", "PutMany")
        writes = []
        while not (writes and writes[0].done()):
            writes.append(asyncio.ensure_future(cell.client.put(f"{cell.name}/{len(writes)}", bytes(30_000))))
            await asyncio.wait(writes[:1], timeout=0.3)
        await asyncio.gather(*writes)
        assert (kept.is_lost, await cell.versions()) == (False, [1] * len(writes))


async def take_lock(cell):
    cell.arm("Txn")
    async with cell.client.lock(cell.name):
        assert await cell.versions() == [1]
    assert await cell.versions() == []


async def wait_for_lock(cell):
    async def take():
        async with cell.client.lock(cell.name):
            order.append("second")

    async def is_waiting():
        return len(await cell.versions()) == 2 and (cell.relay.strikes or cell.moment == "later")

    order = []
    cell.arm("Watch")
    async with cell.direct.lock(cell.name):
        taking = asyncio.ensure_future(take())
        await until(is_waiting)
        await until(lambda: cell.relay.strikes or any(is_watching(link) for link in cell.relay.links))
        order.append("first")
    await taking
    assert (order, await cell.versions()) == (["first", "second"], [])


def is_watching(link):
    return any(call.path.endswith("/Watch") and call.responses for call in link.calls.values())


async def release_lock(cell):
    async with cell.client.lock(cell.name):
        cell.arm("LeaseRevoke", "DeleteRange", "Txn")
    assert await cell.versions() == []


async def campaign(cell):
    cell.arm("Txn")
    async with cell.client.election(cell.name) as election:
        await election.campaign("me")
        assert await cell.versions() == [1]


def consuming(name, *methods, is_ordered):
    async def kind(cell):
        async def count(item):
            # A consumer that is slow to reconnect loses its message, which `done` reports and which comes again.
            is_done = await messages.done(item, [txn.put(f"{cell.name}/{(value := value_in(item)).decode()}", "")])
            return value if is_done else None

        def value_in(item):
            return item.event.kv.value if is_ordered else item.value

        cell.arm(*methods)
        async with getattr(cell.client, "subscribe" if is_ordered else "consume")(
            cell.name, topic=cell.name
        ) as messages:
            for value in (*VALUES, b"end"):
                await cell.client.publish(cell.name, value, key="one")
            assert [value for value in await until_end(messages, count) if value is not None] == VALUES
        assert await cell.versions() == [1] * 4

    kind.__name__ = name
    return kind


async def is_suspended(client, id_):
    return (await client.tasks.get(id_)).state == "delayed"


def working(name, *methods, is_workflow=False):
    async def kind(cell):
        app = App(cell.relay.at, timeout=CALL_SECONDS, dial_timeout=CALL_SECONDS, task_defaults={"queue": cell.name})
        ran = []

        async def effect(number):
            ran.append(number)
            current().put(f"{cell.name}/{number}", "")

        async def flow():
            for number in range(2):
                await step(effect, number)
            await step(effect, await wait_for("number"))

        function = app.workflow(name="flow")(flow) if is_workflow else app.task(name="effect")(effect)
        async with app:
            cell.arm(*methods)
            worker = Worker(app, ttl=30)
            running = asyncio.ensure_future(worker.run())
            try:
                if is_workflow:
                    handle = await app.submit(function)
                    await until(partial(is_suspended, cell.direct, handle.id))
                    await handle.signal("number", 2)
                    await handle.result()
                else:
                    for number in range(3):
                        await (await app.submit(function, number)).result()
            finally:
                worker.stop()
                await running
        assert (ran, await cell.versions()) == ([0, 1, 2], [1, 1, 1])

    kind.__name__ = name
    return kind


OF_CLIENTS = [
    *(get, get_range, put, delete, transaction, increment, publish, grant, watch, follow),
    *map(reading, ("RangeStream", "Read", "StateAt", "Diff"), (get_stream, history, state_at, diff), strict=False),
    *(session, busy_session, take_lock, wait_for_lock, release_lock, campaign),
    consuming("consume", "Work", is_ordered=False),
    consuming("acknowledge_message", "Complete", "CompleteMany", is_ordered=False),
    consuming("subscribe", "Follow", is_ordered=True),
    consuming("acknowledge_change", "Txn", is_ordered=True),
]
OF_WORKERS = [
    working("submit", "Submit"),
    working("work", "Work"),
    working("complete", "Complete", "CompleteMany"),
    working("result", "Get"),
    working("run", "Work", is_workflow=True),
    working("journal", "Journal", is_workflow=True),
    working("record_step", "Complete", "CompleteMany", is_workflow=True),
]
KINDS = [*itertools.product(OF_CLIENTS, (Client, SyncClient)), *itertools.product(OF_WORKERS, (None,))]
CELLS = list(enumerate(itertools.product(KINDS, MOMENTS, WAYS)))


async def check(direct, target, number, kind, make, moment, way):
    async with asyncio.timeout(CALL_SECONDS), AsyncExitStack() as stack:
        cell = Cell(f"cell-{number}", way, moment, await stack.enter_async_context(Relay(target)), direct)
        if make is not None:
            client = make(cell.relay.at, timeout=CALL_SECONDS, dial_timeout=CALL_SECONDS)
            cell.client = await stack.enter_async_context(client if make is Client else Threaded.of(client))
        await kind(cell)
        assert cell.relay.strikes == 1


@pytest.mark.timeout(3600 if tries_all() else 300)
async def test_no_interruption_loses_or_repeats_anything(tmp_path):
    async def check_next():
        for number, ((kind, make), moment, way) in cells:
            try:
                async with worker_slots if make is None else nullcontext():
                    await check(direct, target, number, kind, make, moment, way)
            except Exception:
                user = make.__name__ if make else "worker"
                failures.append(f"{kind.__name__} of {user}, {way} at {moment}: {traceback.format_exc()}")

    chosen = CELLS if tries_all() else CELLS[::SAMPLED]
    cells = iter(chosen)
    failures = []
    worker_slots = asyncio.Semaphore(WORKERS_AT_ONCE)
    with Cluster(1, tmp_path) as cluster:
        async with Client(target := cluster.members[0].target, timeout=CALL_SECONDS) as direct:
            for number in range(3):
                await direct.put(f"large/{number}", bytes(LARGE))
            await asyncio.gather(*(check_next() for _ in range(AT_ONCE)))
    print(f"{len(chosen)} cells: {len(KINDS)} kinds, {len(MOMENTS)} moments, {len(WAYS)} ways")
    assert not failures, f"{len(failures)} cells failed:\n" + "\n".join(failures)
