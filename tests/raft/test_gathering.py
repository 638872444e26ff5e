"""Tests that committed entries are collected and applied in one batch while no caller is waiting for them."""

import asyncio

import pytest

from raft.apply import GATHERED_BYTES_MAX, CommittedQueue
from raft.types import Entry

FOR_EVER = 3600.0


async def taking(queue: CommittedQueue) -> asyncio.Task[list[Entry]]:
    task = asyncio.ensure_future(queue.take())
    await asyncio.sleep(0)
    return task


@pytest.mark.parametrize("reason", ["awaited", "large", "hurried"])
async def test_collected_entries_are_released_early_if_awaited_large_or_hurried(reason: str) -> None:
    queue = CommittedQueue(FOR_EVER)
    taken = await taking(queue)
    queue.put([Entry(1, 1, b"")], False)
    queue.done(await taken)
    taken = await taking(queue)
    queue.put([Entry(2, 1, b"")], False)
    await asyncio.sleep(0)
    assert not taken.done()
    queue.put([Entry(3, 1, bytes(GATHERED_BYTES_MAX + (reason == "large")))], reason == "awaited")
    if reason == "hurried":
        queue.hurry()
    assert [entry.index for entry in await taken] == [2, 3]


async def test_collected_entries_are_released_after_the_delay() -> None:
    queue = CommittedQueue(0.002)
    for index in range(1, 6):
        taken = await taking(queue)
        queue.put([Entry(index, 1, b"")], False)
        assert await taken == [Entry(index, 1, b"")]
