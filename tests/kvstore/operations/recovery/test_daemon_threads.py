"""Log shipping uses few threads, because each thread retains the memory of its largest buffers."""

import asyncio
import threading

import pytest

from kvstore.common.daemon_threads import in_daemon_thread


async def test_consecutive_calls_share_a_thread() -> None:
    first = await in_daemon_thread(threading.current_thread)
    with pytest.raises(ZeroDivisionError):
        await in_daemon_thread(lambda: 1 / 0)
    assert await in_daemon_thread(threading.current_thread) is first
    assert first.daemon


async def test_hanging_call_does_not_block_other_calls() -> None:
    resumed = threading.Event()
    hanging = asyncio.create_task(in_daemon_thread(resumed.wait))
    await asyncio.sleep(0)
    await in_daemon_thread(resumed.set)
    assert await hanging
