"""Tests the simulated event loop and the simulated RocksDB."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from kvstore.pb import rpc_pb2 as pb
from kvstore.store.state.mvcc.store import MvccStore, StoreOptions
from raft.testing.loop import SECOND, Process, SimLoop, Stuck
from tests.kvstore.store.state.support import State, state_hash
from tests.kvstore.store.state.workload import a_write
from tests.sim.member.engine import MemoryBatch, MemoryEngine, RowsOnDisk
from tests.sim.raft.rng import SimRng

# The loop


@pytest.fixture
def loop() -> Iterator[SimLoop]:
    made = SimLoop()
    yield made
    made.bury()


def test_virtual_time_jumps_and_a_killed_process_runs_no_more_code(loop: SimLoop) -> None:
    process = Process(loop, "one")
    done = []

    async def work() -> None:
        try:
            done.append(loop.time())
            await asyncio.sleep(10)
            done.append(loop.time())
            await asyncio.sleep(10)
        finally:
            done.append(-1.0)

    async def main() -> None:
        process.spawn(work())
        await asyncio.sleep(15)
        process.kill()
        await asyncio.sleep(1000)

    loop.run_until_complete(main())
    assert done == [0.0, 10.0]
    assert loop.now == 1015 * SECOND


def test_paused_process_runs_only_after_it_is_resumed(loop: SimLoop) -> None:
    process = Process(loop, "one")
    done = []

    async def work() -> None:
        await asyncio.sleep(1)
        done.append(loop.time())

    async def main() -> None:
        process.spawn(work())
        process.pause()
        await asyncio.sleep(5)
        assert done == []
        process.resume()
        await asyncio.sleep(1)

    loop.run_until_complete(main())
    assert done == [6.0]  # the task was paused before its sleep began


def test_clocks_run_at_their_own_rates_and_blocking_work_takes_time(loop: SimLoop) -> None:
    process = Process(loop, "fast")
    done = []
    process.set_rate(2.0)

    async def work() -> None:
        await asyncio.sleep(2)
        done.append(loop.now)
        process.be_busy(3 * SECOND)
        await asyncio.sleep(0)
        done.append(loop.now)

    async def main() -> None:
        await process.spawn(work())

    loop.run_until_complete(main())
    assert done == [1 * SECOND, 4 * SECOND]


@pytest.mark.parametrize("rate", [0.5, 1.0, 2.0])
def test_clock_of_a_busy_process_does_not_jump_when_its_rate_changes(loop: SimLoop, rate: float) -> None:
    process = Process(loop, "busy")
    process.be_busy(3 * SECOND)
    process.set_rate(rate)
    assert process.clock() == 3 * SECOND


def test_work_in_a_thread_takes_the_simulated_delay(loop: SimLoop) -> None:
    process = Process(loop, "one")
    process.thread_delay = lambda: 2 * SECOND

    async def main() -> None:
        assert await process.spawn(asyncio.to_thread(lambda: loop.now)) == 1 * SECOND
        assert loop.now == 2 * SECOND

    loop.run_until_complete(main())


def test_livelock_is_detected(loop: SimLoop) -> None:
    async def spin() -> None:
        while True:
            await asyncio.sleep(0)

    with pytest.raises(Stuck, match="goes on and on"):
        loop.run_until_complete(spin())


def test_deadlock_is_detected(loop: SimLoop) -> None:
    async def wait() -> None:
        await loop.create_future()

    with pytest.raises(Stuck, match="nothing is left"):
        loop.run_until_complete(wait())


# The engine


def batch(*puts: bytes) -> MemoryBatch:
    made = MemoryBatch()
    for key in puts:
        made.put(key, b"v" + key)
    return made


def test_crash_keeps_a_prefix_of_the_unflushed_batches(tmp_path: Path, loop: SimLoop) -> None:
    found = set()
    for seed in range(30):
        rows = RowsOnDisk()
        engine = MemoryEngine(tmp_path / str(seed), rows.at(tmp_path / str(seed)), loop.root)
        engine.write(batch(b"a"))
        loop.run_until_complete(engine.flush()) if seed == 0 else engine._flush()
        engine.write(batch(b"b"))
        engine.write(batch(b"c"))
        rows.crash(SimRng(seed, "crash"))
        again = MemoryEngine(tmp_path / str(seed), rows.at(tmp_path / str(seed)), loop.root)
        found.add(tuple(key for key in (b"a", b"b", b"c") if again.get(key) is not None))
    assert found == {(b"a",), (b"a", b"b"), (b"a", b"b", b"c")}


def test_iterator_does_not_see_later_writes(tmp_path: Path, loop: SimLoop) -> None:
    engine = MemoryEngine(tmp_path / "s", RowsOnDisk().at(tmp_path / "s"), loop.root)
    engine.write(batch(b"a", b"b", b"c"))
    scan = engine.scan(b"a", b"z")
    change = MemoryBatch()
    change.delete_range(b"a", b"c")
    engine.write(change)
    assert [key for key, _ in scan.rows(10)] == [b"a", b"b", b"c"]
    assert [key for key, _ in engine.scan(b"a", b"z").rows(10)] == [b"c"]


def test_store_reaches_the_same_state_on_the_memory_engine_and_on_rocksdb(tmp_path: Path, loop: SimLoop) -> None:
    """The simulated members' rows are those that RocksDB would have."""
    rows = RowsOnDisk()
    options = StoreOptions(engine=lambda path: MemoryEngine(path, rows.at(path), loop.root))  # type: ignore[arg-type,return-value]
    memory = State(tmp_path / "memory", options=options)
    rocks = State(tmp_path / "rocks")

    async def feed(state: State) -> None:
        rng = Random(7)
        for _ in range(60):
            store = state.store
            await state.apply(*[a_write(rng, store.current_revision, store.compact_revision) for _ in range(3)])
        await state.apply(pb.PutRequest(key=b"last", value=b"v"))

    asyncio.run(feed(memory))
    asyncio.run(feed(rocks))
    assert memory.store.current_revision > 20
    assert state_hash(memory.store) == state_hash(rocks.store)
    loop.run_until_complete(memory.store.flush())
    memory.close()
    rocks.close()
    again = MvccStore.open(tmp_path / "memory", options)
    assert again.current_revision == memory.store.current_revision
