"""Runs some seeds of the simulation of whole members, and tests the simulator itself."""

import asyncio
import gc
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from kvstore.mvcc.store import MvccStore, StoreOptions
from kvstore.pb import rpc_pb2 as pb
from raft.testing.loop import SECOND, Process, SimLoop, Stuck
from raft.testing.sim.rng import SimRng
from tests.kvstore.state.support import State, state_hash
from tests.kvstore.state.workload import a_write
from tests.sim.member.raw.checks import Truth
from tests.sim.member.cli import chosen, shrink
from tests.sim.member.engine import MemoryBatch, MemoryEngine, RowsOnDisk
from tests.sim.member.raw.leases import check_leases
from tests.sim.member.faults.nemesis import Fault
from tests.sim.member.options import SWITCHES
from tests.sim.member.plan import Plan, run
from tests.sim.member.raw.records import LeaseLog
from tests.sim.member.world import World
from tests.sim.mutants.mutant import ROOT, load_all, mutated, simulate
from tests.support.seed import FIXED, simulated, tiered

# Seeds differ in their kinds of faults and their options. So CI runs these in addition to the first.
FURTHER_SEEDS = (2, 3, 4, 16)


@pytest.mark.slow
@pytest.mark.parametrize("seed", simulated("MEMBER_SEED", FURTHER_SEEDS, in_a_row=8))
def test_seed_has_no_violation(seed: int) -> None:
    outcome = run(Plan.of(seed))
    assert outcome.ok, f"{outcome.violation}\nrepro: make sim LEVEL=member SEED={seed}"
    assert seed != FIXED or outcome.commits > 50, "hardly anything was committed: the history shows nothing"


@pytest.mark.slow
@pytest.mark.parametrize("seed", tiered([4, 5]))
def test_big_deletes_through_table_files_cause_no_violation(seed: int) -> None:
    plan = Plan.of(seed, seconds=4)
    outcome = run(replace(plan, options=replace(plan.options, big_deletes=True)))
    assert outcome.ok, outcome.violation
    assert outcome.marks["big_delete"]


@pytest.mark.slow
@pytest.mark.parametrize(("one_way_us", "is_pipelined"), [(200, False), (15_000, True)])
def test_entries_and_read_rounds_are_pipelined_only_on_a_slow_network(one_way_us: int, is_pipelined: bool) -> None:
    plan = Plan.of(5, seconds=2).only(set())
    network = {"members": 3, "network_delay": one_way_us, "fifo": True, "message_faults": {}}
    timing = {"heartbeat_ms": 50, "election_ms": 500, "sync_delay": 100_000, "sync": "inline"}
    outcome = run(replace(plan, options=replace(plan.options, **network, **timing)))  # type: ignore[arg-type]
    assert outcome.ok, outcome.violation
    assert [outcome.marks[mark] > 0 for mark in ("entries_pipelined", "reads_pipelined")] == [is_pipelined] * 2


@pytest.mark.slow
def test_members_that_prune_a_topic_at_different_times_have_the_same_state() -> None:
    outcome = run(Plan.of(36, all_features=True))
    assert outcome.ok, outcome.violation


@pytest.mark.slow
def test_all_features_mode_exercises_each_feature() -> None:
    outcome = run(Plan.of(5, seconds=3, all_features=True).only(set()))
    assert outcome.ok, outcome.violation
    used = ("member_joined", "message_consumed", "pruned_under_faults", "compare_and_set_fast", "auth_changed")
    assert [mark for mark in used if not outcome.marks[mark]] == []


@pytest.mark.plain_only("mypyc keeps the error of a coroutine that is closed")
def test_finished_run_is_garbage_collected() -> None:
    """A run must not raise an error object that outlives it, because the traceback would keep its World alive."""
    assert run(Plan.of(4, seconds=4)).ok
    gc.collect()
    assert not [one for one in gc.get_objects() if type(one) is World]


@pytest.mark.parametrize("seed", tiered([4, 5, 6, 7]))
def test_member_that_stops_as_the_fault_phase_ends_is_restarted(seed: int) -> None:
    plan = Plan.of(seed, seconds=2)
    last_moment = plan.options.safety + SECOND // 10 - 1000  # in nanoseconds; the phase's end is polled every 0.1 s
    outcome = run(replace(plan, faults=[Fault(last_moment, 1, "stop")]))
    assert outcome.ok, outcome.violation
    assert outcome.marks["stopped"]


@pytest.mark.slow
def test_simulation_is_deterministic_within_and_across_processes() -> None:
    traces: list[list[str]] = [[], []]
    outcomes = [run(Plan.of(5, seconds=4), trace) for trace in traces]
    assert traces[0] == traces[1]
    result = subprocess.run(
        [sys.executable, "-m", "tests.sim.member", "5..5", "--seconds", "4", "--verbose"],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": "3"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert f"hash {outcomes[0].hash:016x}" in result.stdout


def test_switching_off_one_kind_of_fault_leaves_the_others_unchanged() -> None:
    plan = Plan.of(9)
    for name in SWITCHES:
        assert plan.without(name).faults == [fault for fault in plan.faults if fault.kind != name]
    assert chosen(9, 15.0, "1,3", "loss") == plan.without("loss").only({1, 3})


@pytest.mark.slow
def test_simulation_finds_a_known_bug() -> None:
    """The mutant makes a slow watch skip events."""
    [mutant] = [mutant for mutant in load_all() if mutant.name.startswith("S-53_slow")]
    with mutated(mutant) as root:
        found = simulate(root, "1..20", "--stop", level="member")
        assert found.returncode == 1, found.stdout
        assert "violations   1" in found.stdout


def test_shrinking_keeps_only_what_the_failure_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    plan = Plan.of(9)
    needed = plan.faults[2]

    class Failed:
        def __init__(self, ok: bool) -> None:
            self.ok = ok

    monkeypatch.setattr("tests.sim.member.cli.run", lambda plan: Failed(needed not in plan.faults))
    small, _ = shrink(plan, 15.0)
    assert small.faults == [needed]


def test_lease_that_expires_too_early_is_reported() -> None:
    """The check also works if the lease disappeared without a log entry."""
    truth = Truth({})
    truth.granted.add(7)
    lease = LeaseLog(7, 3, granted=0.0, alive=[(2.0, 2.1, 3)])
    assert check_leases([lease], truth, {}, {7: 4 * SECOND}, 0.0) == [
        "lease 7 of 3 s expired at 4.000, renewed at 2.000",
        "lease 7 of 3 s never ended",
    ]
    truth.lease_ends[7] = [(9, True)]
    assert check_leases([lease], truth, {9: 5 * SECOND}, {7: 5 * SECOND}, 0.0) == []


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
