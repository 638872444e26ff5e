"""What a job is, and whether this machine can run it."""

import os
import shutil
from dataclasses import dataclass


@dataclass(frozen=True)
class Job:
    name: str
    minutes: float  # the expected duration on two cores, without the first build of its tools
    command: str  # for bash, at the top of the checkout; `{seed}` stands for the attempt's seed
    needs: tuple[str, ...] = ()  # programs, or the capabilities that `_is_available` knows
    setup: str = ""  # fetches or builds outside programs; if it fails, the job is not run
    is_alone: bool = False  # it measures time, has fixed ports, or uses all cores by itself

    @property
    def seconds_max(self) -> float:
        """This limit only ends a hang. It leaves time for builds, and for a slow machine."""
        return 60 * (45 + 5 * self.minutes)

    def is_named(self, name: str) -> bool:
        """Whether this is the job's name, or its first words: `promises` names `promises-446ef5fa-1`."""
        return f"{self.name}-".startswith(f"{name}-")

    def missing(self) -> list[str]:
        return [need for need in self.needs if not _is_available(need)]


def _is_available(need: str) -> bool:
    if need == "root":
        return os.geteuid() == 0
    if need.startswith("backend "):
        from tests.jepsen.probe import BACKENDS, missing, probe

        return not missing(BACKENDS[need.removeprefix("backend ")], probe())
    return shutil.which(os.path.expandvars(need)) is not None
