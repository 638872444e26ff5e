"""Makes calls through one client library, in a process of its own: python caller.py LIBRARY HOST:PORT[,HOST:PORT...]

Each line of input, "OPERATION CALLERS SECONDS", is one turn. It is answered by the number of calls, the seconds that
they took, and the CPU seconds of all threads. This file also runs where kvstore is not installed.
"""

import asyncio
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

KEYS: Final = [b"bench/%04d" % number for number in range(1000)]
VALUE: Final = b"v" * 256
BLOCKING: Final = ("SyncClient", "pyetcd")


def connect(library: str, endpoints: list[str]) -> Any:
    host, _, port = endpoints[0].rpartition(":")
    if library == "aetcd":
        import aetcd

        return aetcd.Client(host, int(port), timeout=5)
    if library == "pyetcd":
        import pyetcd

        return pyetcd.client(host, int(port), timeout=5)
    from kvstore.client import Client, SyncClient

    if library == "Client without keys":
        return Client(endpoints, retry_writes=False)
    return {"Client": Client, "SyncClient": SyncClient}[library](endpoints)


def operation(client: Any, name: str) -> Callable[[bytes], Any]:
    if name == "get":
        return client.get
    if name == "put":
        return lambda key: client.put(key, VALUE)
    return lambda key: client.publish("bench", VALUE, key=key)


def call_blocking(call: Callable[[bytes], Any], seconds: float) -> int:
    calls, end = 0, time.monotonic() + seconds
    while time.monotonic() < end:
        call(KEYS[calls % len(KEYS)])
        calls += 1
    return calls


async def call_at_once(call: Callable[[bytes], Any], callers: int, seconds: float) -> int:
    calls, end = 0, time.monotonic() + seconds

    async def caller() -> None:
        nonlocal calls
        while time.monotonic() < end:
            calls += 1
            await call(KEYS[calls % len(KEYS)])

    await asyncio.gather(*[caller() for _ in range(callers)])
    return calls


def main(library: str, endpoints: str) -> None:
    make = partial(connect, library, endpoints.split(","))

    async def make_on_loop() -> Any:
        return make()

    with asyncio.Runner() as runner:
        client = make() if library in BLOCKING else runner.run(make_on_loop())
        for line in sys.stdin:
            name, callers, seconds = line.split()
            call = operation(client, name)
            began = time.monotonic()
            cpu = time.process_time()
            if library in BLOCKING:
                calls = call_blocking(call, float(seconds))
            else:
                calls = runner.run(call_at_once(call, int(callers), float(seconds)))
            print(calls, time.monotonic() - began, time.process_time() - cpu, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
