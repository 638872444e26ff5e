"""LoopLag detects a stalled event loop. The test of big deletes relies on it."""

import asyncio
import time

from kvstore.operations.loop_lag import LoopLag


async def worst(lag: LoopLag) -> dict[str, float]:
    """Return the reported delays in milliseconds, after letting the monitor's task wake up once more."""
    await asyncio.sleep(0.02)
    return lag.take()


async def test_stall_is_reported_and_reset_after_each_report() -> None:
    lag = LoopLag()
    try:
        await asyncio.sleep(0.01)
        time.sleep(0.15)  # block the event loop on purpose
        reported = await worst(lag)
        assert reported["stall_ms"] > 100 > reported["cpu_ms"]
        assert set(lag.take().values()) == {0}
    finally:
        lag.close()


async def test_computing_on_the_event_loop_is_reported_as_cpu_time() -> None:
    lag = LoopLag()
    try:
        await asyncio.sleep(0.01)
        end = time.thread_time() + 0.06
        while time.thread_time() < end:
            pass
        assert (await worst(lag))["cpu_ms"] >= 60
    finally:
        lag.close()
