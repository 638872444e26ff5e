"""Runs each workload and each fault in the simulator of the whole product, and tests that simulator."""

import asyncio
import gc
import logging
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from itertools import count
from unittest.mock import patch

import pytest

from kvstore.common.rpcs import RPCS, Idempotency
from kvstore.rpc.client.connector import Connector
from raft.testing.loop import SECOND
from tests.sim.member import cli
from tests.sim.member.options import Options
from tests.sim.member.phases import Phases
from tests.sim.member.plan import KINDS, WORKLOADS, Outcome, Plan, run
from tests.sim.member.raw.checks import Truth
from tests.sim.member.raw.leases import check_leases
from tests.sim.member.raw.records import LeaseLog
from tests.sim.member.restarts.workload import EPISODES, Episode, Script
from tests.sim.member.world import World, new_world
from tests.support import workloads
from tests.support.seed import seeds
from tests.support.workloads.base import Workload

# The writes that no workload has to send
OMITTED = (
    "/etcdserverpb.Cluster/MemberUpdate",
    *(f"/etcdserverpb.Maintenance/{name}" for name in ("Alarm", "Defragment", "MoveLeader", "Downgrade")),
    *(f"/kvstore.v1.Peers/{name}" for name in ("Invite", "Repair", "CorrectTime", "SetAccess")),
    "/etcdserverpb.Auth/AuthDisable",
    "/kvstore.v1.Tasks/SkipPruned",
    "/kvstore.v1.History/Erase",  # it needs RocksDB
)


def covering_plans(first_seed: int) -> list[Plan]:
    """Return a plan for each workload. Together they have every condition and every kind of fault."""
    for seed in range(100 * first_seed, 100 * first_seed + 1000):
        plans = [Plan.of(seed + number, 10, [name]) for number, name in enumerate(WORKLOADS)]
        if set(KINDS) == {kind for plan in plans for kind in plan.kinds}:
            return plans
    raise AssertionError("some kind is hardly ever drawn")


def new_process() -> ProcessPoolExecutor:
    """A seed must do here what its printed command does, whatever state other tests have left behind."""
    return ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))


@pytest.fixture(scope="module")
def process():
    with new_process() as process:
        yield process


@pytest.mark.parametrize(
    "plan",
    [
        pytest.param(plan, marks=() if plan.workloads == ("workflows",) else pytest.mark.slow)
        for seed in seeds("MEMBER_SEED")
        for plan in covering_plans(seed)
    ],
    ids=lambda plan: f"{plan.workloads[0]}-{plan.seed}",
)
def test_workload_has_no_violation(plan: Plan, process) -> None:
    outcome = process.submit(run, plan).result()
    assert outcome.ok, f"{outcome.violation}\nrepro: {cli.repro(plan)}"


@pytest.mark.slow
@pytest.mark.parametrize("episode", EPISODES, ids=lambda episode: episode.play.__name__)
def test_episode_of_restarts_has_no_violation(episode: Episode, process) -> None:
    plans = (Plan.of(seed, workloads=["restarts"]) for seed in count(100 * seeds("MEMBER_SEED")[0]))
    plan = next(plan for plan in plans if Script.of(plan.options).episodes[0] == episode)
    outcome = process.submit(run, plan).result()
    assert outcome.ok, f"{outcome.violation}\nrepro: {cli.repro(plan)}"


@pytest.mark.slow
def test_all_programs_together_do_the_same_in_two_processes(process, monkeypatch) -> None:
    plan = Plan(4, workloads.NAMES, frozenset({"users", "crash", "kill_program"}), seconds=2)
    first = process.submit(run, plan).result()
    monkeypatch.setenv("PYTHONHASHSEED", "3")
    with new_process() as other:
        traced = other.submit(run, plan, []).result()
    assert first.ok, first.violation
    assert first.commits > 50
    assert first.hash == traced.hash


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_workloads_send_every_writing_rpc() -> None:
    """A new writing RPC needs a story in tests/support/workloads/writes.py."""
    assert set(OMITTED) <= set(RPCS)
    unsent = {path for path, rpc in RPCS.items() if rpc.idempotency is not Idempotency.READ and path not in OMITTED}
    start_call = Connector._start_call

    def start_and_note(connector, stream) -> None:
        unsent.discard(stream.method.path)
        start_call(connector, stream)

    with patch.object(Connector, "_start_call", start_and_note):
        for seed in range(1, 16):
            for name in ("writes", "locks", "subscriptions", "membership", "unread"):
                assert not unsent or run(Plan.of(seed, workloads=[name])).ok
    assert not unsent


@pytest.mark.slow
@pytest.mark.parametrize(("one_way_us", "is_pipelined"), [(200, False), (15_000, True)])
def test_entries_and_read_rounds_are_pipelined_only_on_a_slow_network(one_way_us: int, is_pipelined: bool) -> None:
    with new_world(Options(network_delay=one_way_us, sync_delay=100_000, settings={"sync": "inline"})) as world:
        world.think = SECOND // 50
        world.run(Phases(world, [WORKLOADS["keys"]]).run([], seconds=2))
    assert [world.marks[mark] > 0 for mark in ("entries_pipelined", "reads_pipelined")] == [is_pipelined] * 2


# The simulator


async def crash() -> None:
    raise KeyError("planted")


async def crash_unseen() -> None:
    task = asyncio.create_task(crash())
    await asyncio.wait([task])
    await asyncio.Event().wait()


async def log_an_error() -> None:
    logging.getLogger("kvstore.tasks").error("planted")


def run_alone(workload: type[Workload]) -> None:
    with new_world(Options(members=1)) as world:
        world.run(Phases(world, [workload]).run([], seconds=1))


@pytest.mark.parametrize("program", [crash, crash_unseen, log_an_error])
def test_error_in_a_supervised_program_fails_the_run(program) -> None:
    class Faulty(Workload):
        name = "faulty"

        async def run(self) -> None:
            self.testbed.supervise("worker", program)

    with pytest.raises(AssertionError, match=r"(?s)worker.*planted"):
        run_alone(Faulty)


def test_work_that_never_finishes_fails_the_run() -> None:
    class Endless(Workload):
        name = "endless"

        async def check(self) -> None:
            await self.until_none(lambda: asyncio.sleep(0, "order 7"))

    with pytest.raises(AssertionError, match=r"the checks did not finish.*\nendless awaits order 7"):
        run_alone(Endless)


def count_worlds_after(plan: Plan) -> int:
    for _ in range(3):
        assert run(plan).ok
    for _ in range(2):
        gc.collect()
    return sum(type(one) is World for one in gc.get_objects())


@pytest.mark.slow
@pytest.mark.plain_only("mypyc keeps the error of a coroutine that is closed")
def test_finished_runs_do_not_pile_up_in_memory(process) -> None:
    assert process.submit(count_worlds_after, Plan(4, ("keys", "workflows"), frozenset({"crash"}), 1)).result() <= 1


@pytest.mark.long
def test_stop_amid_new_connections_does_the_same_twice(process) -> None:
    plan = Plan.of(24122650, workloads=["locks"])
    assert process.submit(run, plan).result().hash == process.submit(run, plan).result().hash


def test_printed_command_gives_the_same_plan(monkeypatch) -> None:
    monkeypatch.setattr(cli, "_one", lambda plan, options: plan)
    for whole in map(Plan.of, range(30)):
        smaller = [replace(whole, kinds=whole.kinds - {kind}, skipped=frozenset({1, 12})) for kind in whole.kinds]
        for plan in (whole, replace(whole, workloads=whole.workloads[:1], seconds=3.5), *smaller):
            assert cli.main(cli.repro(plan).removeprefix(cli.COMMAND).split()) == plan


def test_shrinking_keeps_only_what_the_failure_needs(monkeypatch) -> None:
    plan = Plan.of(9, workloads=["keys", "tasks"], on=["crash", "pause", "clog"])
    needed = plan.faults[2]
    monkeypatch.setattr(cli, "run", lambda plan: Outcome(9, "x" * (needed in plan.faults and "keys" in plan.workloads)))
    small = cli.shrink(plan)
    assert (small.workloads, small.kinds, small.faults) == (("keys",), {needed.kind}, [needed])


def test_lease_that_expires_too_early_is_reported() -> None:
    """The check also works if the lease disappeared without a log entry."""
    truth = Truth({}, {})
    truth.granted.add(7)
    lease = LeaseLog(7, 3, granted=0.0, alive=[(2.0, 2.1, 3)])
    assert check_leases([lease], truth, {}, {7: 4 * SECOND}, 0.0) == [
        "lease 7 of 3 s expired at 4.000, renewed at 2.000",
        "lease 7 of 3 s never ended",
    ]
    truth.lease_ends[7] = [(9, True)]
    assert check_leases([lease], truth, {9: 5 * SECOND}, {7: 5 * SECOND}, 0.0) == []
