"""Every long operation yields to the event loop. The tests count pauses with a clock that ticks on every read."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from kvstore.pb import rpc_pb2 as pb
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.hash import hash_kv
from kvstore.store.state.mvcc.history.log import events_of
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.reads.range import range_
from kvstore.store.state.mvcc.slices import Budget, in_thread
from kvstore.store.state.mvcc.store import StoreOptions
from tests.kvstore.store.state.support import State


async def test_every_long_operation_yields_to_the_event_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ticks = iter(range(10**9))
    state = State(tmp_path / "s", options=StoreOptions(clock=lambda: next(ticks), slice_ns=1))
    for at in range(4):
        await state.apply(*[pb.PutRequest(key=b"k%05d" % (500 * at + n), value=b"v") for n in range(500)])
    pauses = 0
    real = Budget.pause

    async def pause(budget: Budget) -> None:
        nonlocal pauses
        pauses += 1
        await real(budget)

    monkeypatch.setattr(Budget, "pause", pause)
    view = state.store.view()
    everything = {"key": b"\0", "range_end": b"\0"}

    async def events() -> None:
        async for _ in events_of(view, b"k", b"l", schema.event_from(0), schema.event_from(1 << 40)):
            pass

    async def delete() -> None:
        await state.delete(b"k", b"l")

    async def compact() -> None:
        await state.forget(state.store.current_revision)
        await Compactor(state.store).run()

    compare = pb.TxnRequest(compare=[pb.Compare(key=b"\0", range_end=b"\0", target=pb.Compare.LEASE)])
    steps: dict[str, Callable[[], Awaitable[object]]] = {
        "range": lambda: range_(view, pb.RangeRequest(**everything)),  # type: ignore[arg-type]
        "count": lambda: range_(view, pb.RangeRequest(**everything, count_only=True)),  # type: ignore[arg-type]
        "limited": lambda: range_(view, pb.RangeRequest(**everything, limit=1)),  # type: ignore[arg-type]
        "sorted": lambda: range_(view, pb.RangeRequest(**everything, sort_target=pb.RangeRequest.MOD)),  # type: ignore[arg-type]
        "old": lambda: range_(view, pb.RangeRequest(**everything, revision=2000)),  # type: ignore[arg-type]
        "events": events,
        "hash": lambda: hash_kv(view, 0),
        "compare": lambda: state.apply(compare),
        "delete": delete,
        "compact": compact,
    }
    for name, step in steps.items():
        pauses = 0
        await step()
        assert pauses >= 2000 // 256, f"{name} paused {pauses} times"
    view.close()
    state.close()


async def test_cancelled_caller_waits_for_its_thread_to_finish() -> None:
    """Otherwise a member that stops during a flush would close the database while the flush is running."""
    begun = threading.Event()
    go_on = threading.Event()

    def work() -> None:
        begun.set()
        go_on.wait()

    task = asyncio.create_task(in_thread(work))
    await asyncio.to_thread(begun.wait)
    task.cancel()
    for _ in range(3):
        await asyncio.sleep(0)
    waited = not task.done()
    go_on.set()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert waited


@pytest.mark.parametrize(("iteration_ns", "sleeps"), [(10_000, [0]), (100_000, [0, 0.001])])
async def test_eager_work_rests_only_on_a_busy_loop(
    monkeypatch: pytest.MonkeyPatch, iteration_ns: int, sleeps: list[float]
) -> None:
    slept: list[float] = []

    async def sleep(seconds: float) -> None:
        slept.append(seconds)

    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "sleep", sleep)
        await Budget(lambda: len(slept) * iteration_ns, 1_000_000, rest=1, is_eager=True).pause()
    assert slept == sleeps
