"""A cleanup process that survives the harness: `python -m tests.jepsen.guard PREFIX`.

When its stdin closes, it removes every namespace, control group, container and disk image mount whose name begins with
PREFIX, along with their processes and the host's link to them. This is the only cleanup path: the harness closes the
pipe, or the pipe closes when the harness dies.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterable
from pathlib import Path

NAMESPACES = Path("/run/netns")
CGROUPS = Path("/sys/fs/cgroup")
NAME = re.compile(r"(kj(\d+)h)")  # the number is the harness's pid
LABEL = "kvstore.jepsen"  # the label of containers and Docker networks; its value is the prefix
CLEAN_SECONDS = 120.0
DOCKER_SECONDS = 30.0
TRIES = 3
ROOT = Path(__file__).parent.parent.parent


class Guarded:
    """Owns a guard process, which removes every resource named with `prefix` when the harness exits."""

    def __init__(self) -> None:
        self.prefix = prefix_of(os.getpid())
        self._guard: subprocess.Popen[bytes] | None = None

    def guard(self) -> None:
        sweep()
        self._guard = subprocess.Popen(
            [sys.executable, "-m", "tests.jepsen.guard", self.prefix],
            stdin=subprocess.PIPE,
            start_new_session=True,
            cwd=ROOT,
        )

    def close(self) -> None:
        """Remove all resources, including the processes in them, and wait until that is done. Idempotent."""
        if self._guard is not None and self._guard.stdin is not None:
            self._guard.stdin.close()
            self._guard.wait(CLEAN_SECONDS)
            self._guard = None


def prefix_of(pid: int) -> str:
    return f"kj{pid}h"


def namespaces(prefix: str) -> list[str]:
    return sorted(path.name for path in NAMESPACES.glob(f"{prefix}-*"))


def cgroups(prefix: str) -> list[Path]:
    """Return the prefix's control groups, deepest first. cgroup v1 has a tree per controller, and v2 a single tree."""
    found: list[Path] = []
    for top in [*CGROUPS.glob(prefix), *CGROUPS.glob(f"*/{prefix}")]:
        found += [Path(folder) for folder, _, _ in os.walk(top, topdown=False)]
    return found


def containers(prefix: str = "") -> dict[str, str]:
    """Map the ID of each harness container in the machine's own Docker engine to its prefix."""
    label = f"{LABEL}={prefix}" if prefix else LABEL
    lines = _docker("ps", "-a", "--filter", f"label={label}", "--format", f'{{{{.ID}}}} {{{{.Label "{LABEL}"}}}}')
    return dict(line.split() for line in lines)


def networks(prefix: str = "") -> list[str]:
    """Return the names of the harnesses' Docker networks. Each network is named with its harness's prefix."""
    label = f"{LABEL}={prefix}" if prefix else LABEL
    return _docker("network", "ls", "--filter", f"label={label}", "--format", "{{.Name}}")


def _docker(*arguments: str) -> list[str]:
    """Run `docker` and return its lines of output, or no lines if the client or the engine is missing."""
    if shutil.which("docker") is None:
        return []
    try:
        done = subprocess.run(
            ["docker", *arguments], capture_output=True, text=True, check=False, timeout=DOCKER_SECONDS
        )
    except subprocess.TimeoutExpired:
        return []
    return done.stdout.splitlines()


def processes_in(inodes: set[int]) -> list[int]:
    """Return the PIDs of the processes whose network namespace has one of these inodes."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                inode = (entry / "ns" / "net").stat().st_ino
            except OSError:
                continue  # the process has exited
            if inode in inodes:
                found.append(int(entry.name))
    return found


def processes_of(groups: Iterable[Path]) -> list[int]:
    found = []
    for group in groups:
        with contextlib.suppress(OSError):  # the group has just been removed
            found += [int(line) for line in (group / "cgroup.procs").read_text().split()]
    return found


def mounts(prefix: str) -> list[str]:
    """Return the mount points of this prefix's disk images."""
    devices = set()
    for backing in Path("/sys/block").glob("loop*/loop/backing_file"):
        try:
            image = Path(backing.read_text().strip()).name
        except OSError:
            continue  # detached meanwhile
        if image.startswith(f"{prefix}-"):
            devices.add(f"/dev/{backing.parent.parent.name}")
    lines = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    return [target for device, target, *_ in lines if device in devices]


def clean(prefix: str) -> None:
    """Remove everything with this prefix. Idempotent.

    The namespaces' names are deleted first, so that no new process can enter. Then the processes inside are killed by
    PID.
    """
    names = namespaces(prefix)
    held = []  # an open descriptor keeps a namespace's inode from being reused
    for name in names:
        try:
            held.append(os.open(NAMESPACES / name, os.O_RDONLY))
        except OSError:
            continue
    inodes = {os.fstat(one).st_ino for one in held} - {os.stat("/proc/self/ns/net").st_ino}
    for name in names:
        subprocess.run(["ip", "netns", "del", name], check=False, stderr=subprocess.DEVNULL)
    for target in mounts(prefix):  # thaw first: a process that is blocked on a frozen disk cannot be killed
        subprocess.run(["fsfreeze", "-u", target], check=False, stderr=subprocess.DEVNULL)
    while pids := {*processes_in(inodes), *processes_of(cgroups(prefix))}:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.02)
    for one in held:
        os.close(one)
    for target in mounts(prefix):  # the threads of a killed process may still have files open
        subprocess.run(["umount", "--lazy", target], check=False)
    subprocess.run(["ip", "link", "del", prefix], check=False, stderr=subprocess.DEVNULL)
    for group in cgroups(prefix):
        with contextlib.suppress(OSError):
            group.rmdir()
    for _ in range(TRIES):  # the engine may still be creating a container for a killed client
        if found := containers(prefix):
            _docker("rm", "-f", "-v", *found)
    for network in networks(prefix):
        _docker("network", "rm", network)


def sweep() -> list[str]:
    """Clean up after harnesses that were killed together with their guard, and return their prefixes."""
    names = [path.name for path in (*NAMESPACES.glob("kj*"), *CGROUPS.glob("kj*"), *CGROUPS.glob("*/kj*"))]
    found = {
        match[1]: int(match[2]) for name in [*names, *containers().values(), *networks()] if (match := NAME.match(name))
    }
    dead = [prefix for prefix, pid in found.items() if not Path(f"/proc/{pid}").exists()]
    for prefix in dead:
        clean(prefix)
    return dead


def main() -> None:
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    sys.stdin.buffer.read()
    clean(sys.argv[1])


if __name__ == "__main__":
    main()
