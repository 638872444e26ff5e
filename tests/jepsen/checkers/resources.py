"""Checks that members hold no more resources after a run than before the clients connected."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tests.support.cluster import Cluster, Member
from tests.support.waiting import wait_for

SETTLED_SECONDS = 15.0
SLACK = 4  # how many extra asyncio tasks or sockets are tolerated, since some are short-lived
MEMORY_MAX = 600 << 20  # bytes per process; an idle member uses about 70 MiB, and a run is short


@dataclass
class Use:
    tasks: int
    sockets: int
    memory: int  # bytes, resident


def use_of(member: Member) -> Use:
    sockets = 0
    for descriptor in Path(f"/proc/{member.pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # closed meanwhile
            sockets += os.readlink(descriptor).startswith("socket:")
    pages = int(Path(f"/proc/{member.pid}/statm").read_text().split()[1])
    return Use(len(member.admin(do="tasks")["tasks"]), sockets, pages * os.sysconf("SC_PAGE_SIZE"))


def uses(cluster: Cluster) -> dict[str, Use]:
    return {member.name: use_of(member) for member in cluster.members}


def compare(before: dict[str, Use], after: dict[str, Use]) -> list[str]:
    """Compare each member's resource use with the highest use of any member before the run.

    A member's own earlier use cannot be the baseline, because some members are added during the run.
    """
    tasks = max(use.tasks for use in before.values()) + SLACK
    sockets = max(use.sockets for use in before.values()) + SLACK
    complaints = []
    for name, use in sorted(after.items()):
        if use.tasks > tasks:
            complaints.append(f"{name} has {use.tasks} tasks, before there were {tasks - SLACK} at most")
        if use.sockets > sockets:
            complaints.append(f"{name} has {use.sockets} sockets, before there were {sockets - SLACK} at most")
        if use.memory > MEMORY_MAX:
            complaints.append(f"{name} has {use.memory >> 20} MiB of memory")
    return complaints


def check_resources(before: dict[str, Use], cluster: Cluster) -> list[str]:
    """A leak lasts, so the sample that ends the wait is the one that counts. A later one may catch a periodic job."""
    complaints: list[str] = []

    def settled() -> bool:
        complaints[:] = compare(before, uses(cluster))
        return not complaints

    try:
        wait_for(settled, "what the clients had is given back", SETTLED_SECONDS)
    except AssertionError:
        if not complaints:
            raise
    return complaints


def most(found: dict[str, Use]) -> str:
    """Summarize the largest resource use for the report."""
    largest = Use(*(max(getattr(use, name) for use in found.values()) for name in ("tasks", "sockets", "memory")))
    return f"at most {largest.tasks} tasks, {largest.sockets} sockets, {largest.memory >> 20} MiB"
