"""What a job is, and whether this machine can run it."""

import os
import shutil
from dataclasses import dataclass

from tests.jepsen.engine import lacking_engine


@dataclass(frozen=True)
class Job:
    name: str
    minutes: float  # on two cores, beside two other jobs unless it is alone, and without builds
    command: str  # for bash, at the top of the checkout; `{seed}` stands for the job's seed
    needs: tuple[str, ...] = ()  # programs, or the capabilities that `_why_missing` knows
    setup: str = ""  # fetches or builds outside programs; if it fails, the job is not run
    is_alone: bool = False  # it measures time, has fixed ports, or uses all cores by itself
    slots: float = 1  # how many of the machine's slots it takes, unless it is alone
    exercises: str = ""  # the code after whose change the job is run by name; empty for a release's jobs

    @property
    def seconds_max(self) -> float:
        """This limit only ends a hang. It leaves time for builds, and for a slow machine."""
        return 60 * (45 + 5 * self.minutes)

    def is_named(self, name: str) -> bool:
        """Whether this is the job's name, or its first words: `suite` names `suite-etcd-1`."""
        return f"{self.name}-".startswith(f"{name}-")

    def missing(self) -> dict[str, str]:
        """Return the needs that this machine does not meet, each with the reason."""
        return {need: reason for need in self.needs if (reason := _why_missing(need))}


def planned_minutes(jobs: list[Job], slots: int) -> float:
    shared = [job for job in jobs if not job.is_alone]
    side_by_side = sum(job.minutes * min(job.slots / slots, 1) for job in shared)
    return sum(job.minutes for job in jobs if job.is_alone) + max([side_by_side, *(job.minutes for job in shared)])


def _why_missing(need: str) -> str:
    if need == "root":
        return "" if os.geteuid() == 0 else "not root"
    if need == "docker engine":
        return lacking_engine()
    if need.startswith("backend "):
        from tests.jepsen.probe import BACKENDS, missing, probe

        return missing(BACKENDS[need.removeprefix("backend ")], probe())
    return "" if shutil.which(need) else "no such program"
