"""The ways in which a real member of kvstore or etcd can be sick. Each is a context in which the fault lasts.

A fault fails if it turns out to have had no effect.
"""

import os
import re
import signal
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from tests.jepsen.faults.base import System
from tests.jepsen.faults.disks import LAST_WORDS
from tests.jepsen.guard import CGROUPS
from tests.support.cluster import PROGRAM, Member

HELD_SECONDS = 30
SLOW_MS = 600
CPU_PERIOD_US = 100_000  # that of Kubernetes
GOFAIL_PORT = 2381


@contextmanager
def delayed_fsync(milliseconds: int, system: System, member: Member) -> Iterator[None]:
    log = member.log_path.with_suffix(".strace")
    calls = "fsync,fdatasync"
    strace = ["strace", "-f", "-qq", f"-o{log}", f"-etrace={calls}", f"-einject={calls}:delay_enter={milliseconds}ms"]
    with subprocess.Popen([*system.network.enter(member.name), *strace, f"-p{member.pid}"]) as tracer:
        try:
            yield
        finally:
            tracer.kill()
    assert "sync(" in log.read_text(), f"{member.name} has made no fsync"


@contextmanager
def delayed_reads(ours: str, etcds: str, system: System, member: Member) -> Iterator[None]:
    """A small store is read from memory, so a failpoint before the apply stands in for the disk."""
    if member.program == PROGRAM:
        member.arm("raftBeforeApply", ours)
        yield
        member.disarm("raftBeforeApply")
        return
    url = f"http://{system.network.address[member.name]}:{GOFAIL_PORT}/beforeApplyOneEntryNormal"
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    without_proxy.open(urllib.request.Request(url, etcds.encode(), method="PUT"), timeout=60).close()
    yield
    without_proxy.open(urllib.request.Request(url, method="DELETE"), timeout=60).close()


@contextmanager
def full_disk(system: System, member: Member) -> Iterator[None]:
    """A member goes on while its preallocated files have room, and then exits."""
    member.expected += LAST_WORDS
    disk = system.disks[member.name]
    disk.fill()
    yield
    print(f"{member.name} {'still runs' if member.running else 'has exited'}")
    member.kill()
    disk.empty()
    member.start()
    member.wait_ready()


@contextmanager
def throttled_cpu(share: float, system: System, member: Member) -> Iterator[None]:
    with cpu_quota(share, member.pid, f"{system.network.prefix}/{member.name}") as group:
        before = _throttled_periods(group)
        yield
    assert _throttled_periods(group) > before, f"{member.name} was never throttled"


@contextmanager
def cpu_quota(share: float, pid: int, name: str) -> Iterator[Path]:
    """Limit a process to a share of a core, and yield its control group. `name` is below a guard's prefix."""
    is_version_1 = (CGROUPS / "cpu").is_dir()
    root = CGROUPS / "cpu" if is_version_1 else CGROUPS
    line = r":cpu(?:,cpuacct)?:/(.*)" if is_version_1 else r"0::/(.*)"
    home = root / re.search(line, Path(f"/proc/{pid}/cgroup").read_text())[1]
    group = root / name
    parent = group.parent
    group.mkdir(parents=True, exist_ok=True)
    if not is_version_1:
        (parent / "cgroup.subtree_control").write_text("+cpu")
    # With a high weight, the quota is the only limit, also on a busy machine.
    (parent / ("cpu.shares" if is_version_1 else "cpu.weight")).write_text("100000" if is_version_1 else "10000")
    quota = group / ("cpu.cfs_quota_us" if is_version_1 else "cpu.max")
    quota.write_text(str(round(share * CPU_PERIOD_US)))
    (group / "cgroup.procs").write_text(str(pid))
    yield group
    (home / "cgroup.procs").write_text(str(pid))


def _throttled_periods(group: Path) -> int:
    counts = dict(line.split() for line in (group / "cpu.stat").read_text().splitlines())
    return int(counts["nr_throttled"])


@contextmanager
def freeze(system: System, member: Member) -> Iterator[None]:
    os.kill(member.pid, signal.SIGSTOP)
    yield
    assert member.status(timeout=0.1) is None, f"{member.name} responds"
    os.kill(member.pid, signal.SIGCONT)


@contextmanager
def cut(
    system: System, member: Member, *, outgoing: bool = True, incoming: bool = True, loss: float = 1.0
) -> Iterator[None]:
    """Drop packets between the member and its peers. The clients still reach it, which makes it harder to notice."""
    peers = [name for name in system.names if name != member.name]
    pairs = [(member.name, peer) for peer in peers if outgoing] + [(peer, member.name) for peer in peers if incoming]
    system.network.cut(pairs, loss=loss)
    yield
    delivered = system.network.delivered(system.names, count=100)
    assert all(delivered[pair] < 100 for pair in pairs), "no packet is lost"
    system.network.heal()


_HANG = f"1*sleep({HELD_SECONDS * 1000})"
FAULTS = {
    "slow-fsync": partial(delayed_fsync, SLOW_MS),
    "hung-fsync": partial(delayed_fsync, 2 * HELD_SECONDS * 1000),
    # Our failpoint delays a batch of entries, and etcd's a single entry.
    "slow-reads": partial(delayed_reads, f"sleep({SLOW_MS})", f"5.0%sleep({SLOW_MS})"),
    "hung-reads": partial(delayed_reads, _HANG, _HANG),
    "full-disk": full_disk,
    "throttled-cpu": partial(throttled_cpu, 0.02),
    "freeze": freeze,
    "cut-outgoing": partial(cut, incoming=False),
    "cut-incoming": partial(cut, outgoing=False),
    "packet-loss": partial(cut, loss=0.2),
}
