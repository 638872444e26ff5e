"""Tests name lookups in virtual time."""

import asyncio
from typing import Any

import pytest

from kvstore.rpc.names import look_up
from raft.testing.loop import SimLoop


@pytest.mark.parametrize(("seconds", "results"), [(0.01, [1, 2, 3]), (5.5, [1, 1, 2])])
def test_slow_lookup_outlives_its_attempt_and_a_fast_one_is_not_kept(seconds: float, results: list[int]) -> None:
    lookups = 0

    async def getaddrinfo(*_: Any, **__: Any) -> list[int]:
        nonlocal lookups
        lookups += 1
        await asyncio.sleep(seconds)
        return [lookups]

    async def attempts() -> int:
        for _ in range(5):
            try:
                return (await asyncio.wait_for(look_up("store.test", 1), 1))[0]
            except TimeoutError:
                await asyncio.sleep(1)
        raise AssertionError("no attempt got the addresses")

    async def main() -> list[int]:
        early = [await attempts(), await attempts()]
        await asyncio.sleep(60)
        return [*early, await attempts()]

    loop = SimLoop()
    loop.getaddrinfo = getaddrinfo
    try:
        assert loop.run_until_complete(main()) == results
    finally:
        loop.bury()


def test_lookup_that_fails_after_its_attempt_logs_no_error() -> None:
    async def getaddrinfo(*_: Any, **__: Any) -> None:
        await asyncio.sleep(5)
        raise OSError("no name server")

    async def main() -> None:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(look_up("store.test", 1), 1)
        with pytest.raises(OSError, match="no name server"):
            await look_up("store.test", 1)

    loop = SimLoop()
    loop.getaddrinfo = getaddrinfo
    try:
        loop.run_until_complete(main())
        assert loop.errors == []
    finally:
        loop.bury()
