"""Tests the order in which a node's tasks run, and that they remain ordinary tasks."""

import asyncio
from contextvars import ContextVar

import anyio
import pytest

from raft.turns import Sleeper, Turns

NAME: ContextVar[str] = ContextVar("name")


@pytest.mark.parametrize("is_cut_short", [False, True])
async def test_woken_task_follows_its_waker_before_other_callbacks_unless_cut_short(is_cut_short: bool) -> None:
    turns = Turns()
    first = Sleeper(turns)
    second = Sleeper(turns)
    order: list[str] = []

    async def drive() -> None:
        NAME.set("drive")
        await first
        asyncio.get_running_loop().call_soon(order.append, "other")
        if is_cut_short:
            turns.cut_short()
        second.wake()
        order.append(NAME.get())
        await first.give_way()
        order.append("save")

    async def apply() -> None:
        NAME.set("apply")
        await second
        assert asyncio.current_task() is tasks[1]
        order.append(NAME.get())

    tasks = [asyncio.create_task(drive()), asyncio.create_task(apply())]
    await asyncio.sleep(0)
    first.wake()
    assert not order
    await asyncio.gather(*tasks)
    middle = ["other", "apply"] if is_cut_short else ["apply", "other"]
    assert order == ["drive", *middle, "save"]


async def test_task_that_always_has_work_runs_once_per_iteration_and_can_be_cancelled() -> None:
    sleeper = Sleeper(Turns())
    runs = 0

    async def spin() -> None:
        nonlocal runs
        while runs < 100:
            runs += 1
            sleeper.wake()
            await sleeper

    task = asyncio.create_task(spin())
    for _ in range(5):
        await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert runs == 5


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_sleeping_task_waits_for_a_future_that_others_can_inspect(is_cancelled: bool) -> None:
    sleeper = Sleeper(Turns())

    async def sleep() -> None:
        await sleeper

    task = asyncio.create_task(sleep())
    await anyio.wait_all_tasks_blocked()
    future = task._fut_waiter  # type: ignore[attr-defined]
    observer = asyncio.create_task(asyncio.wait([future]))
    await asyncio.sleep(0)
    assert not future.done()
    if is_cancelled:
        task.cancel()
    else:
        sleeper.wake()
    assert future.done()
    await asyncio.wait([task, observer])
    assert task.cancelled() == future.cancelled() == is_cancelled


async def test_timeout_ends_a_sleep() -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await Sleeper(Turns())
