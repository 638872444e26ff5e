"""Finds out how much memory this process may use, from the machine, its resource limits and its cgroups."""

import os
import resource
import sys
from collections.abc import Iterator
from pathlib import Path


def usable_bytes(root: Path = Path("/")) -> int:
    """Return the lowest of the physical memory, the resource limits and the cgroup limits of this process."""
    limits = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    for kind in (resource.RLIMIT_DATA, resource.RLIMIT_AS):
        soft_limit, _ = resource.getrlimit(kind)
        limits.append(soft_limit)
    limits += [limit for limit, _ in _cgroup_limits(root)]
    return min(limit for limit in limits if limit > 0)  # an unlimited resource has a negative limit


def available_bytes(root: Path = Path("/")) -> int:
    """Return how much more memory this process can take. The page cache counts as free, because the kernel drops it."""
    machine_kib = _numbers(root / "proc/meminfo").get("MemAvailable", sys.maxsize)
    headrooms = [machine_kib * 1024, usable_bytes(root)]

    process_kib = _numbers(root / "proc/self/status")
    for kind, counter in ((resource.RLIMIT_DATA, "VmData"), (resource.RLIMIT_AS, "VmSize")):
        limit, _ = resource.getrlimit(kind)
        if limit > 0:
            headrooms.append(limit - process_kib.get(counter, 0) * 1024)

    for limit, folder in _cgroup_limits(root):
        stat = _numbers(folder / "memory.stat")
        used = stat.get("anon", stat.get("total_rss", 0))  # cgroup v2 calls it "anon", and v1 "total_rss"
        headrooms.append(limit - used)
    return max(min(headrooms), 0)


def _cgroup_limits(root: Path) -> Iterator[tuple[int, Path]]:
    """Yield the memory limit and the folder of each cgroup that contains this process and has a limit."""
    for line in _read(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)  # such as "0::/app.slice" or "4:memory:/docker/1f2e"
        if not controllers:  # cgroup v2
            mount = root / "sys/fs/cgroup"
            file_name = "memory.max"
        elif "memory" in controllers.split(","):
            mount = root / "sys/fs/cgroup/memory"
            file_name = "memory.limit_in_bytes"
        else:
            continue

        own_group = Path(path.lstrip("/"))
        for group in (own_group, *own_group.parents):
            text = _read(mount / group / file_name)
            if text.isdecimal():  # "max" means no limit
                yield int(text), mount / group


def _numbers(path: Path) -> dict[str, int]:
    """Parse a kernel statistics file with a name and a number on each line."""
    numbers = {}
    for line in _read(path).splitlines():
        match line.replace(":", " ").split():
            case [name, number, *_] if number.isdecimal():
                numbers[name] = int(number)
    return numbers


def _read(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError:
        return ""
