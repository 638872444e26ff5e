"""Tests the housekeeper, which compacts the log only up to the index that a finished flush has made durable."""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.member.exits import explain
from kvstore.store.state.command import CommandError
from kvstore.store.state_machine import RECOVERY_PAGE, Housekeeper, Machine
from raft.types import Entry
from tests.kvstore.store.state.support import Entry as LogEntry
from tests.kvstore.store.state.support import State, entry


class FakeStore:
    ended: dict[int, int] = {}  # noqa: RUF012  # there are no rows of old leases to remove

    def __init__(self) -> None:
        self.flushing: list[asyncio.Future[int]] = []

    async def flush(self) -> int:
        self.flushing.append(asyncio.get_running_loop().create_future())
        return await self.flushing[-1]


class FakeCompactor:
    pending = False

    def __init__(self) -> None:
        self.runs = 0

    async def run(self) -> None:
        self.runs += 1
        self.pending = False


class FakeNode:
    def __init__(self) -> None:
        self.compacted: list[int] = []

    async def compact(self, index: int) -> None:
        self.compacted.append(index)


async def settle() -> None:
    for _ in range(10):
        await asyncio.sleep(0)


def entries(count: int, size: int = 1) -> list[Entry]:
    return [Entry(index + 1, 1, bytes(size)) for index in range(count)]


async def started(**bounds: int) -> tuple[Housekeeper, Any, FakeNode, asyncio.Task[None]]:
    store = FakeStore()
    node = FakeNode()
    housekeeper = Housekeeper(store, FakeCompactor(), **bounds)  # type: ignore[arg-type]
    task = asyncio.create_task(housekeeper.run_flushes(node.compact))
    return housekeeper, store, node, task


async def test_log_is_compacted_only_up_to_the_index_of_a_finished_flush() -> None:
    housekeeper, store, node, task = await started(entries_max=3)
    housekeeper.note_applied(entries(2), 0)
    await settle()
    assert store.flushing == []
    housekeeper.note_applied(entries(1), 0)
    await settle()
    assert len(store.flushing) == 1
    assert node.compacted == []
    store.flushing[0].set_result(2)
    await settle()
    assert node.compacted == [2]
    task.cancel()


async def test_applied_bytes_trigger_a_flush_even_if_they_arrive_during_the_previous_flush() -> None:
    housekeeper, store, _, task = await started(entries_max=1000, bytes_max=100)
    housekeeper.note_applied(entries(1, 100), 0)
    await settle()
    housekeeper.note_applied(entries(1, 100), 0)
    store.flushing[0].set_result(1)
    await settle()
    assert len(store.flushing) == 2
    task.cancel()


async def test_time_spent_applying_entries_triggers_a_flush() -> None:
    """This limits the restart time after a crash, since the unflushed entries must be applied again."""
    housekeeper, store, _, task = await started(entries_max=1000)
    housekeeper.note_applied(entries(1), 3.0)
    await settle()
    assert store.flushing == []
    housekeeper.note_applied(entries(1), 3.0)
    await settle()
    assert len(store.flushing) == 1
    task.cancel()


async def test_waiting_for_cpu_time_does_not_count_towards_a_flush() -> None:
    housekeeper = Mock()
    now = Mock(side_effect=[0.0, 10.0])
    cpu_clock = Mock(side_effect=[0, 10**9])
    await Machine(AsyncMock(), housekeeper, Mock(), now, cpu_clock).apply([])
    housekeeper.note_applied.assert_called_once_with([], 1.0)


async def test_compacted_revisions_are_removed_in_the_background() -> None:
    compactor = FakeCompactor()
    housekeeper = Housekeeper(FakeStore(), compactor, 10)  # type: ignore[arg-type]
    task = asyncio.create_task(housekeeper.run_deletions())
    housekeeper.wake_deletion_if_pending()
    await settle()
    assert compactor.runs == 0
    compactor.pending = True
    housekeeper.wake_deletion_if_pending()
    await settle()
    assert compactor.runs == 1
    task.cancel()


async def test_members_stagger_their_flushes_but_flush_equally_often() -> None:
    flushes: dict[int, list[int]] = {5: [], 7: [], 9: []}
    for member, found in flushes.items():
        housekeeper, store, _, task = await started(entries_max=1000)
        housekeeper.stagger(member, list(flushes))
        for mib in range(1, 130):
            housekeeper.note_applied([Entry(mib, 1, bytes(1 << 20))], 0)
            await settle()
            if len(store.flushing) > len(found):
                found.append(mib)
                store.flushing[-1].set_result(mib)
        task.cancel()
    assert flushes == {5: [64, 128], 7: [11, 75], 9: [22, 86]}


async def test_fatal_apply_error_names_the_entry_and_the_recovery_page(tmp_path: Path) -> None:
    state = State(tmp_path / "state")
    machine = Machine(state.applier, Mock(), Mock(), lambda: 0.0, lambda: 0)
    with pytest.raises(CommandError) as raised:
        await machine.apply([entry(1, 1, []), LogEntry(2, b"\xff\xff"), entry(3, 1, [])])
    state.close()
    assert explain(raised.value).endswith(f"while applying log entry 2: see {RECOVERY_PAGE}")
    _, heading, page = RECOVERY_PAGE.split('"')
    assert f"## {heading}\n" in (Path(__file__).parents[3] / page.removeprefix(" in ")).read_text()
