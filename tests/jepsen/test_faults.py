"""Tests that each fault takes effect and heals, that a fault without effect is noticed, and that runs clean up."""

import contextlib
import os
import random
import signal
import struct
import subprocess
import sys
import time
from collections.abc import Collection, Iterator
from itertools import permutations
from pathlib import Path

import pytest

from kvstore.client import SyncClient
from tests.jepsen import guard
from tests.jepsen.backends import BACKENDS
from tests.jepsen.conftest import require
from tests.jepsen.faults import FAULTS, System
from tests.jepsen.faults.autopilot import AUTOPILOT
from tests.jepsen.faults.clocks import CLOCKS, Jumps, library
from tests.jepsen.faults.disks import DISKS
from tests.jepsen.faults.failpoints import FAILPOINTS, FOLLOWERS, Crash
from tests.jepsen.faults.links import LINKS
from tests.jepsen.faults.members import MEMBERS, truncate_logs
from tests.jepsen.faults.partitions import PARTITIONS, SHAPES, Partition, isolate, partial, partition, ring
from tests.jepsen.faults.processes import PROCESSES
from tests.jepsen.faults.scenarios import SCENARIOS
from tests.jepsen.faults.versions import VERSIONS, Rolled, bootstrapped_by_older
from tests.jepsen.guard import ROOT
from tests.jepsen.network import Network
from tests.jepsen.probe import BACKENDS as NEEDS
from tests.jepsen.probe import missing, probe
from tests.jepsen.run import flags_of, make_system, show
from tests.support.cluster import Member
from tests.support.processes import has_exited
from tests.support.waiting import wait_for

COUNT = 5
BEGIN_SECONDS = 300  # the wait for the first fault, which may include an image build


@contextlib.contextmanager
def network_of(count: int, backend: str = Network.backend) -> Iterator[Network]:
    with BACKENDS[backend]([*(f"m{number + 1}" for number in range(count)), "clients"]) as network:
        yield network


@pytest.mark.slow
def test_every_partition_and_packet_duplication_takes_effect_and_heals(netns: dict[str, str], tmp_path: Path) -> None:
    with network_of(COUNT) as network:
        system = make_system(network, COUNT, tmp_path)
        for name, fault in {**PARTITIONS, "duplicate": LINKS["duplicate"]}.items():
            if missing(fault.needs, netns):
                continue  # a real run reports it as skipped; see test_run.py
            assert show(fault(system, random.Random(1))) == [], name


@pytest.mark.long
def test_every_link_fault_takes_effect_and_heals(netns: dict[str, str], tmp_path: Path) -> None:
    with network_of(3) as network:
        system = make_system(network, 3, tmp_path)
        for name, fault in LINKS.items():
            require(fault.needs, netns)
            assert show(fault(system, random.Random(1))) == [], name


@pytest.mark.long
def test_every_process_fault_takes_effect_and_heals(netns: dict[str, str], tmp_path: Path) -> None:
    with network_of(3) as network:
        system = make_system(network, 3, tmp_path)
        with system if missing(Rolled.needs, netns) else bootstrapped_by_older(system):
            for name, fault in {**PROCESSES, **MEMBERS, **CLOCKS, **FAILPOINTS, **VERSIONS}.items():
                if not missing(fault.needs, netns):
                    system.cluster.wait_leader()
                    assert show(fault(system, random.Random(1))) == [], name


@pytest.mark.long
def test_every_join_and_autopilot_fault_takes_effect_and_heals(netns: dict[str, str], tmp_path: Path) -> None:
    with network_of(COUNT) as network, make_system(network, COUNT, tmp_path, more=flags_of(AUTOPILOT)) as system:
        for name, fault in AUTOPILOT.items():
            system.cluster.wait_leader()
            assert show(fault(system, random.Random(1))) == [], name


@pytest.mark.long
def test_crash_fault_moves_leadership_to_reach_a_follower_only_failpoint(netns: dict[str, str], tmp_path: Path) -> None:
    class LeaderCrash(Crash):
        points = (FOLLOWERS,)

        def pick(self, how_many: str) -> list[Member]:
            return super().pick("leader")

    with network_of(3) as network:
        system = make_system(network, 3, tmp_path)
        with system:
            system.cluster.wait_leader()
            assert show(LeaderCrash(system, random.Random(1))) == []


@pytest.mark.long
def test_every_scenario_takes_effect_and_heals(netns: dict[str, str], tmp_path: Path) -> None:
    """Scenarios that are only an alias of a single fault are left out."""
    with network_of(COUNT) as network:
        system = make_system(network, COUNT, tmp_path)
        with system:
            with SyncClient(system.cluster.endpoints) as client:
                client.set_history_retention(0)  # for s-45
            for name, fault in SCENARIOS.items():
                if fault not in FAULTS.values() and not missing(fault.needs, netns):
                    system.cluster.wait_leader()
                    assert show(fault(system, random.Random(1))) == [], name


@pytest.mark.long
@pytest.mark.timeout(BEGIN_SECONDS + 150)
@pytest.mark.parametrize("backend", BACKENDS)
def test_every_disk_fault_takes_effect_and_heals(netns: dict[str, str], tmp_path: Path, backend: str) -> None:
    require(NEEDS[backend], netns)
    with network_of(3, backend) as network:
        system = make_system(network, 3, tmp_path, disks=not netns["disk image"])
        with system:
            for name, fault in DISKS.items():
                if not missing(fault.needs, netns):
                    system.cluster.wait_leader()
                    assert show(fault(system, random.Random(1))) == [], name


class Nothing(Partition):
    shape = staticmethod(isolate)

    def begin(self) -> str:
        self.pairs = isolate(self.system.names, self.rng)
        return "nothing"


class Late(Nothing):
    def bites(self) -> str:
        raise AssertionError("waited in vain")


class Forever(Partition):
    shape = staticmethod(isolate)

    def end(self) -> None:
        pass


@pytest.mark.slow
def test_self_test_reports_a_fault_that_has_no_effect_or_never_heals(netns: dict[str, str], tmp_path: Path) -> None:
    with network_of(3) as network:
        system = make_system(network, 3, tmp_path)
        assert "does not bite" in show(Nothing(system, random.Random(1)))[0]
        assert "does not bite: waited in vain" in show(Late(system, random.Random(1)))[0]
        assert "does not heal" in show(Forever(system, random.Random(1)))[0]


def test_partition_shapes_cut_the_expected_pairs() -> None:
    names = ["a", "b", "c", "d", "e"]
    assert {("a", "b"), ("b", "a")} <= partial(names, random.Random(1)) != set(permutations(names, 2))
    assert isolate(names, random.Random(1)) == {(x, y) for x, y in permutations(names, 2) if "a" in (x, y)}
    for name in names:  # each member reaches two neighbours, so each sees a different majority
        assert sum(sender == name for sender, _ in ring(names, random.Random(1))) == 2


@pytest.mark.parametrize("count", [3, 4, 5])
def test_partition_cuts_a_link_and_leaves_a_majority_in_every_cluster_that_it_accepts(count: int) -> None:
    names = list("abcde"[:count])
    for name, shape in SHAPES.items():
        for seed in range(100 if count >= PARTITIONS[name].members_min else 0):
            cut = shape(names, random.Random(seed))
            reached = [sum(not {(one, other), (other, one)} & cut for other in names) for one in names]
            assert cut, name
            assert max(reached) > count / 2 or (name, count) == ("halves", 4), (name, seed)


WAITS = """
import threading, time
def spin():
    while not done: pass
done = False
threading.Thread(target=spin).start()  # this thread continues only if its wait for the GIL times out
time.sleep(0.01)
threading.Event().wait(0.01)
done = True
print(time.time())
"""


@pytest.mark.slow
@pytest.mark.parametrize(("speed", "offset"), [(1.0, 1000), (1.0, -1000), (0.7, 0), (1.5, 0)])
def test_waits_end_under_a_changed_clock(netns: dict[str, str], tmp_path: Path, speed: float, offset: int) -> None:
    """A member sleeps while it verifies a snapshot, so a library that breaks time.sleep keeps it from catching up."""
    require(Jumps.needs, netns)
    (tmp_path / "offset").write_bytes(struct.pack("q", offset * 10**9))
    changed = {"LD_PRELOAD": str(library()), "SKEW_SPEED": str(speed), "SKEW_FILE": str(tmp_path / "offset")}
    shown = subprocess.check_output([sys.executable, "-c", WAITS], env=os.environ | changed, timeout=30)
    assert float(shown) - time.time() == pytest.approx(offset, abs=100)


@pytest.mark.long
def test_member_installs_a_snapshot_while_its_clock_jumps(netns: dict[str, str], tmp_path: Path) -> None:
    class Behind(Jumps):
        def pick(self, how_many: str) -> list[Member]:
            victim, *others = self.system.cluster.members
            victim.kill()
            truncate_logs(others)
            return [victim]

    require(Behind.needs, netns)
    with network_of(3) as network, make_system(network, 3, tmp_path) as system:
        assert show(Behind(system, random.Random(1))) == []
        assert "installed a snapshot" in system.cluster.members[0].log_path.read_text()


@pytest.mark.slow
def test_drop_times_out_and_reject_refuses_a_connection(netns: dict[str, str], tmp_path: Path) -> None:
    with network_of(2) as network:
        assert network.connects("m1", "m2", 9) == "refused"  # nothing listens on the port
        network.cut({("m1", "m2"), ("m2", "m1")})
        assert network.connects("m1", "m2", 9, timeout=0.3) == "silence"
        network.heal()
        network.cut({("m1", "m2"), ("m2", "m1")}, "REJECT")
        for _ in range(30):  # repeat often, to show that ICMP rate limiting drops no rejection
            assert network.connects("m1", "m2", 9, timeout=0.3) == "refused"


def left(prefix: str, pids: Collection[int]) -> list[str]:
    """Return the remaining resources that are named with the prefix, and those of `pids` that are still running."""
    links = [path.name for path in Path("/sys/class/net").iterdir() if path.name == prefix]
    named = [*guard.namespaces(prefix), *guard.cgroups(prefix), *guard.containers(prefix), *links]
    return [*map(str, named), *guard.mounts(prefix), *(str(pid) for pid in pids if not has_exited(pid))]


def inodes(prefix: str) -> set[int]:
    found = set()
    for name in guard.namespaces(prefix):
        with contextlib.suppress(OSError):
            found.add((guard.NAMESPACES / name).stat().st_ino)
    return found - {os.stat("/proc/self/ns/net").st_ino}


INTERRUPTED = [
    *(("netns", number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGKILL)),
    *(("docker", number) for number in (signal.SIGINT, signal.SIGKILL)),
]
# The fewest processes of a run: three members and the clients. Docker adds the private engine, the containers that hold
# the namespaces, and a shim for each container.
PROCESSES_MIN = {"netns": 4, "docker": 12}


@pytest.mark.long
@pytest.mark.timeout(BEGIN_SECONDS + 150)
@pytest.mark.parametrize("nemesis", ["isolate", "disk-hang-majority"])
@pytest.mark.parametrize(("backend", "number"), INTERRUPTED, ids=[f"{one}-{two.name}" for one, two in INTERRUPTED])
def test_interrupted_run_leaves_no_processes_or_resources(
    tmp_path: Path, backend: str, number: signal.Signals, nemesis: str
) -> None:
    """The signal arrives in the middle of a fault, while members and clients are running."""
    require((*NEEDS[backend], *FAULTS[nemesis].needs), probe())
    command = ["--members=3", f"--nemesis={nemesis}", "--time=60", f"--backend={backend}", f"--out={tmp_path}"]
    with (tmp_path / "out.txt").open("wb") as out:
        harness = subprocess.Popen(
            [sys.executable, "-m", "tests.jepsen", *command], stdout=out, stderr=out, cwd=ROOT, start_new_session=True
        )
    prefix = guard.prefix_of(harness.pid)
    faults = tmp_path / "register-1" / "faults.jsonl"
    try:
        wait_for(
            lambda: harness.poll() is not None or (faults.exists() and faults.stat().st_size), "a fault", BEGIN_SECONDS
        )
        assert harness.poll() is None, (tmp_path / "out.txt").read_text()
        pids = {*guard.processes_in(inodes(prefix)), *guard.processes_of(guard.cgroups(prefix))}
        assert len(pids) >= PROCESSES_MIN[backend]
        harness.send_signal(number)
        assert harness.wait(60) != 0
        wait_for(lambda: not left(prefix, pids), f"an end of {left(prefix, pids)}", 60)
    finally:
        harness.kill()
        harness.wait()


@pytest.mark.slow
def test_sweep_removes_the_leftovers_of_a_killed_guard(netns: dict[str, str]) -> None:
    ended = subprocess.Popen(["true"])
    ended.wait()
    prefix = guard.prefix_of(ended.pid)
    subprocess.run(["ip", "netns", "add", f"{prefix}-m1"], check=True)
    inside = subprocess.Popen(["ip", "netns", "exec", f"{prefix}-m1", "sleep", "60"])
    wait_for(lambda: guard.processes_in(inodes(prefix)), "a process inside")
    assert prefix in guard.sweep()
    assert inside.wait(5) == -signal.SIGKILL
    assert left(prefix, []) == []


def test_each_member_is_named_after_its_node_and_runs_in_its_namespace(tmp_path: Path) -> None:
    network = Network(["m1", "m2"])
    network.address = {"m1": "198.18.1.1", "m2": "198.18.1.2"}
    system: System = make_system(network, 2, tmp_path)
    assert system.names == ["m1", "m2"]
    assert [member.wrapper[-1] for member in system.cluster.members] == [
        f"--net=/run/netns/{network.prefix}-{name}" for name in ("m1", "m2")
    ]
    assert partition(isolate).shape is isolate
