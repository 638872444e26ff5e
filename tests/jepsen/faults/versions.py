"""Mixed versions: members restart one at a time on an older build and back again, keeping their data."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.jepsen.faults.base import Fault, System
from tests.support.builds import build_of, commit_of
from tests.support.cluster import Member
from tests.support.releases import previous_release

OLDER = os.environ.get("JEPSEN_OLDER")  # if set, the commit to use instead of the previous release


def older_commit() -> str:
    """Return the commit ID of the older build. Raise OSError if that commit is missing, as in a shallow clone."""
    return commit_of(OLDER) if OLDER else previous_release()


class Rolled(Fault):
    needs = ("older build",)
    ours = True
    leaves_majority = True

    def begin(self) -> str:
        self.build = build_of(older_commit())
        self.victims = self.pick(self.rng.choice(["one", "minority", "majority", "all"]))
        for member in self.victims:
            self._restart(member, self.build)
        return f"{' '.join(member.name for member in self.victims)}: {self.build.name[:7]}"

    def _restart(self, member: Member, code: Path | None) -> None:
        """Restart a member on `code` as in a rolling upgrade: stop it gracefully, and wait until it is ready again."""
        member.stop()
        self.system.network.use_code(member, code)
        member.start()
        member.wait_ready()

    def bites(self) -> str:
        other = [member.name for member in self.victims if self._code(member) != self.build]
        return f"{other} run {[self._code(member) for member in self.victims]}" if other else ""

    def end(self) -> None:
        for member in self.victims:
            self._restart(member, None)

    def healed(self) -> str:
        old = [member.name for member in self.system.cluster.members if self._code(member) == self.build]
        return f"{old} are still of the older build" if old else ""

    def _code(self, member: Member) -> Path | None:
        return self.system.network.code_of(member)


@contextmanager
def bootstrapped_by_older(system: System) -> Iterator[None]:
    """Start the cluster with the older build, then upgrade it.

    If the current build bootstrapped the cluster, it would have the newest feature level and cluster version. Older
    builds would refuse to run in it. For the same reason, the members hold the level.
    """
    for member in system.cluster.members:
        system.network.use_code(member, build_of(older_commit()))
    with system:
        for member in system.cluster.members:
            member.stop()
            system.network.use_code(member, None)
            member.arguments.append("--hold-feature-level=true")
            member.start()
            member.wait_ready()
        yield


VERSIONS: dict[str, type[Fault]] = {"upgrade": Rolled}
