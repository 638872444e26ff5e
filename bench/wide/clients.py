"""The program of the rows of `Client` and aetcd, and of `SyncClient` and etcd-sdk-python.

It takes a job as JSON, and measures a turn for each line of its input, as `../go/wide.go` does. A process imports only
its own library, since their generated modules conflict. Each operation is written once, as a coroutine. With a blocking
library that coroutine never waits, so a thread can run it without an event loop.
"""

import asyncio
import inspect
import itertools
import json
import random
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from typing import Any, Final

from bench.cpu import cpu_seconds
from bench.wide import data

Step = Callable[[], Awaitable[None]]
TIMEOUT: Final = 60


async def result(call: Any) -> Any:
    """Return the result of a call of either kind of library."""
    return await call if inspect.iscoroutine(call) else call


async def entered(stack: AsyncExitStack, manager: Any) -> Any:
    if hasattr(manager, "__aenter__"):
        return await stack.enter_async_context(manager)
    return stack.enter_context(manager)


async def items(iterable: Any) -> AsyncIterator[Any]:
    if hasattr(iterable, "__aiter__"):
        async for item in iterable:
            yield item
    else:
        for item in iterable:
            yield item


def require(condition: object, problem: str) -> None:
    if not condition:
        raise ValueError(problem)


class Kvstore:
    """The calls in which the libraries differ. `put` is alike in all."""

    def __init__(self, address: str, *, is_blocking: bool) -> None:
        from kvstore.client import Client, SyncClient, txn

        self.client: Any = (SyncClient if is_blocking else Client)(address, timeout=TIMEOUT)
        self._txn: Any = txn

    async def get(self, key: bytes) -> Any:
        return (await result(self.client.get(key))).value

    async def scan(self, prefix: bytes, *, keys_only: bool = False) -> list[tuple[bytes, bytes]]:
        response = await result(self.client.get(prefix, prefix=True, keys_only=keys_only))
        return [(kv.key, kv.value) for kv in response.kvs]

    async def swap(self, key: bytes, old: bytes, new: bytes) -> Any:
        return await result(self.client.txn([self._txn.value(key).equals(old)], [self._txn.put(key, new)]))

    async def put_all(self, pairs: Iterable[tuple[bytes, bytes]]) -> Any:
        return await result(self.client.txn(then=[self._txn.put(*pair) for pair in pairs]))

    async def watch(self, stack: AsyncExitStack, prefix: bytes, revision: int = 0) -> AsyncIterator[bytes]:
        watch = await entered(stack, self.client.watch(prefix, prefix=True, start_revision=revision))
        return (event.kv.value async for event in items(watch.events()))

    def lock(self, name: str) -> Any:
        return self.client.lock(name)

    async def grant_and_revoke(self) -> None:
        lease = await result(self.client.lease_grant(TIMEOUT))
        await result(self.client.lease_revoke(lease.id))


class Peer:
    """The same calls in aetcd and in etcd-sdk-python, which both descend from python-etcd3."""

    def __init__(self, address: str, *, is_blocking: bool) -> None:
        host, port = address.split(":")
        options = {"grpc.max_receive_message_length": -1}
        self._is_blocking = is_blocking
        if is_blocking:
            import pyetcd

            self.client: Any = pyetcd.client(host, int(port), grpc_options=list(options.items()))
        else:
            import aetcd

            self.client = aetcd.Client(host, int(port), options=options)

    async def get(self, key: bytes) -> Any:
        return self.client.get(key)[0] if self._is_blocking else (await self.client.get(key)).value

    async def scan(self, prefix: bytes, *, keys_only: bool = False) -> list[tuple[bytes, bytes]]:
        kvs = await result(self.client.get_prefix(prefix, keys_only=keys_only))
        return [(kv.key, value) for value, kv in kvs] if self._is_blocking else [(kv.key, kv.value) for kv in kvs]

    async def swap(self, key: bytes, old: bytes, new: bytes) -> Any:
        return await result(self.client.replace(key, old, new))

    async def put_all(self, pairs: Iterable[tuple[bytes, bytes]]) -> Any:
        puts = [self.client.transactions.put(*pair) for pair in pairs]
        return (await result(self.client.transaction([], puts, [])))[0]

    async def watch(self, stack: AsyncExitStack, prefix: bytes, revision: int = 0) -> AsyncIterator[bytes]:
        watch = await result(self.client.watch_prefix(prefix, start_revision=revision or None))
        if self._is_blocking:
            stack.callback(watch[1])
            return (event.value async for event in items(watch[0]))
        stack.push_async_callback(watch.cancel)
        return (event.kv.value async for event in items(watch))

    def lock(self, name: str) -> Any:
        # These locks never revoke their leases, which must not expire during a later row.
        return self.client.lock(name if self._is_blocking else name.encode(), ttl=3600)

    async def grant_and_revoke(self) -> None:
        lease = await result(self.client.lease(TIMEOUT))
        await result(lease.revoke())


class Operations:
    """Each method is one step of the row of its name, and checks its result."""

    def __init__(self, library: Kvstore | Peer, job: dict[str, Any]) -> None:
        self._library = library
        self._client = library.client
        self._keys: int = job["Keys"]
        self._size: int = job["Job"]["Size"]
        self._scratch: str = job["Job"]["Scratch"]
        self._key = self._scratch.encode()
        self._prefix = data.prefix_of(self._size).encode()
        self._numbers = itertools.count()
        self._written: list[int] = []  # the numbers of the keys under the scratch prefix; appending is thread-safe
        self._counters: set[int] = set()
        self._open = AsyncExitStack()  # until the process is killed

    async def prepare(self, operation: str) -> None:
        await self.get()
        if operation == "swap":
            await result(self._client.put(self._key, b"0"))
        elif operation == "watch":
            self._events = await self._library.watch(self._open, self._key)
        elif operation == "view_change":
            for _ in range(0, self._size, 100):
                await self._put_all(100)
            self._view = await entered(self._open, self._client.view(self._scratch))
        elif operation == "lock":
            async with AsyncExitStack() as stack:
                await entered(stack, self._library.lock(self._scratch + "lock"))
                require(len(await self._lock_keys()) == 1, "a held lock has no key")
            require(not await self._lock_keys(), "a released lock has a key")

    async def _lock_keys(self) -> list[bytes]:
        keys = await self._library.scan(b"/locks/") + await self._library.scan(self._key)  # the peers differ in this
        return [key for key, _ in keys if self._key in key]

    async def check_writes(self) -> None:
        if self._written:
            keys = await self._library.scan(self._key, keys_only=True)
            require(len(keys) == len(self._written), f"{len(keys)} of {len(self._written)} keys were written")

    def _new_pair(self) -> tuple[bytes, bytes]:
        number = next(self._numbers)
        self._written.append(number)
        return data.key(number, self._scratch), data.value(number)

    async def _put_all(self, count: int) -> None:
        require(await self._library.put_all([self._new_pair() for _ in range(count)]), "a transaction has failed")

    async def get(self) -> None:
        number = random.randrange(self._keys)
        require(await self._library.get(data.key(number)) == data.value(number), "a get found a wrong value")

    async def range(self) -> None:
        pairs = await self._library.scan(self._prefix)
        last = self._size - 1
        require(pairs[last:] == [(data.key(last), data.value(last))], "a range has wrong keys")

    async def keys(self) -> None:
        pairs = await self._library.scan(self._prefix, keys_only=True)
        require(pairs[self._size - 1 :] == [(data.key(self._size - 1), b"")], "a range has wrong keys")

    async def put(self) -> None:
        await result(self._client.put(*self._new_pair()))

    async def value(self) -> None:
        value = data.value(next(self._numbers), size=self._size)
        await result(self._client.put(self._key, value))
        require(await self._library.get(self._key) == value, "a get found a wrong value")

    async def swap(self) -> None:
        old = next(self._numbers)
        require(await self._library.swap(self._key, b"%d" % old, b"%d" % (old + 1)), "a swap has failed")

    async def txn_puts(self) -> None:
        await self._put_all(self._size)

    async def watch(self) -> None:
        key, value = self._new_pair()
        await result(self._client.put(key, value))
        require(await anext(self._events) == value, "an event has a wrong value")

    async def replay(self) -> None:
        async with AsyncExitStack() as stack:
            events = await self._library.watch(stack, self._prefix, revision=1)
            values = [await anext(events) for _ in range(self._size + self._size // 10)]
        require(values[self._size - 1][:1] + values[-1][:1] == b"ab", "the events are out of order")

    async def lease(self) -> None:
        await self._library.grant_and_revoke()  # revoking fails unless the lease exists

    async def lock(self) -> None:
        async with AsyncExitStack() as stack:
            await entered(stack, self._library.lock(self._scratch + "lock"))

    async def increment(self) -> None:
        counter = await self._client.increment(self._key)
        require(counter not in self._counters, "two increments returned the same number")
        self._counters.add(counter)

    async def history(self) -> None:
        changes = [change async for change in self._client.history(self._prefix, prefix=True)]
        require(len(changes) == self._size + self._size // 10, f"the history has {len(changes)} changes")

    async def view(self) -> None:
        async with self._client.view(self._prefix) as view:
            require(len(view.value) == self._size, f"the view has {len(view.value)} keys")

    async def view_change(self) -> None:
        previous, value = self._view.value, data.value(next(self._numbers))
        await self._client.put(data.key(0, self._scratch), value)
        require((await self._view.changed(previous))["00000000"] == value, "the view has an old value")


def finish(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine that never waits."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise RuntimeError("a blocking client has waited for an event loop")


async def repeat(step: Step, end: float) -> int:
    done = 0
    while not done or time.perf_counter() < end:
        await step()
        done += 1
    return done


async def serve(job: dict[str, Any], *, is_blocking: bool) -> None:
    address = job["Members"][0].removeprefix("http://")
    library = (Peer if job["IsPeer"] else Kvstore)(address, is_blocking=is_blocking)
    name = job["Job"]["Operation"].replace("-", "_")
    if name.startswith("view") and not hasattr(library.client, "view"):
        print('"absent"', flush=True)
        return
    operations = Operations(library, job)
    await operations.prepare(name)
    print('"ready"', flush=True)

    threads = ThreadPoolExecutor(job["Clients"])
    # An asyncio client keeps its leases and connections alive between the turns.
    while sys.stdin.readline() if is_blocking else await asyncio.to_thread(sys.stdin.readline):
        members, own, began = cpu_seconds(job["Pids"]), time.process_time(), time.perf_counter()
        callers = [repeat(getattr(operations, name), began + job["Seconds"]) for _ in range(job["Clients"])]
        done = sum(threads.map(finish, callers) if is_blocking else await asyncio.gather(*callers))
        figures = {"done": done, "seconds": time.perf_counter() - began}
        figures |= {"members": cpu_seconds(job["Pids"]) - members, "client": time.process_time() - own}
        await operations.check_writes()
        print(json.dumps(figures), flush=True)


if __name__ == "__main__":
    if sys.argv[1] == "sync":
        finish(serve(json.loads(sys.argv[2]), is_blocking=True))
    else:
        asyncio.run(serve(json.loads(sys.argv[2]), is_blocking=False))
