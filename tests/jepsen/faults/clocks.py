"""Clock jumps and clock speed faults, using the library in skew.c. The members' responses confirm the effect.

A jump affects only the wall clock, as an operator or NTP would. A speed change also affects the monotonic clock.
"""

from __future__ import annotations

import hashlib
import os
import struct
import subprocess
import time
from pathlib import Path
from typing import ClassVar

from tests.jepsen.faults.base import Fault, Repeated
from tests.jepsen.guard import ROOT
from tests.support.cluster import Member
from tests.support.waiting import wait_for

SOURCE = Path(__file__).with_name("skew.c")
JUMP_SECONDS = (0.5, 300.0)
BETWEEN_SECONDS = (0.1, 1.0)
NEAR_SECONDS = 0.25  # tolerance for the latency of reading a member's clock
SPEEDS = (0.7, 0.9, 1.1, 1.5)
MEASURED_SECONDS = 1.0


def library() -> Path:
    """Return the library that changes a process's clocks, and compile it if necessary. Raise OSError if that fails."""
    path = ROOT / "build" / "jepsen" / f"skew-{hashlib.sha256(SOURCE.read_bytes()).hexdigest()[:12]}.so"
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        part = path.with_suffix(f".{os.getpid()}")  # another run may be compiling it too
        command = ["gcc", "-std=c23", "-O2", "-shared", "-fPIC", "-o", str(part), str(SOURCE)]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            raise OSError(f"gcc cannot compile {SOURCE.name}: {done.stderr[:200]}")
        part.replace(path)
    return path


def clocks(member: Member) -> tuple[float, float]:
    """Return two values in seconds: the member's wall clock minus the harness's, and the member's monotonic clock."""
    answer = member.admin(do="status")["clock"]
    return answer["wall_ns"] / 1e9 - time.time(), answer["monotonic_ns"] / 1e9


class Clocks(Fault):
    """The base of clock faults. `begin` restarts the victims with the library, and `end` restarts them without it."""

    needs = ("changed clock",)
    ours = True
    how_many = "one"

    def restart(self, **environment: str) -> None:
        self.old = [dict(member.environment) for member in self.victims]
        for member in self.victims:
            member.kill()
            member.environment |= {"LD_PRELOAD": str(library()), **environment}
            member.start()
            member.wait_ready()  # restart one member at a time, so that the restarts cause no outage

    def stop(self) -> None:
        for member, environment in zip(self.victims, self.old, strict=True):
            member.kill()
            member.environment = environment
            member.start()
            member.wait_ready()

    def healed(self) -> str:
        for member in self.victims:
            member.wait_ready()
        off = {member.name: clocks(member)[0] for member in self.system.cluster.members}
        return "" if all(abs(seconds) < NEAR_SECONDS for seconds in off.values()) else f"clocks are off by {off}"


class Jumps(Repeated, Clocks):
    """The victims' wall clocks repeatedly jump forward or back by up to five minutes."""

    def prepare(self) -> str:
        self.victims = self.pick(self.how_many)
        self.offset = 0.0
        self.seen = 0
        # Use a new offset file for each injection, so that the previous injection cannot move the clock as it ends.
        self.file = self.victims[0].log_path.with_suffix(f".clock{time.monotonic_ns()}")
        self.file.touch()
        self._write()
        self.restart(SKEW_FILE=str(self.file))
        return " ".join(member.name for member in self.victims)

    def _write(self) -> None:
        with self.file.open("r+b") as file:  # in place, because the victims have mapped the file
            file.write(struct.pack("q", round(self.offset * 1e9)))

    def again(self) -> None:
        self.offset = self.rng.choice((-1, 1)) * self.rng.uniform(*JUMP_SECONDS)
        self._write()
        if all(abs(clocks(member)[0] - self.offset) < NEAR_SECONDS for member in self.victims if member.running):
            self.seen += 1
        self.pause(*BETWEEN_SECONDS)

    def bites(self) -> str:
        wait_for(lambda: self.seen >= 3, "three jumps that the members tell of", 15)
        return ""

    def end(self) -> None:
        super().end()
        self.stop()
        self.file.unlink()


class Speeds(Clocks):
    """The victims' wall clocks and monotonic clocks run too fast or too slowly."""

    speeds: ClassVar[tuple[float, ...]] = SPEEDS

    def begin(self) -> str:
        self.victims = self.pick(self.how_many)
        self.speed = self.rng.choice(self.speeds)
        self.restart(SKEW_SPEED=str(self.speed))
        return f"{' '.join(member.name for member in self.victims)} x{self.speed}"

    def bites(self) -> str:
        before = self._read()
        time.sleep(MEASURED_SECONDS)
        after = self._read()
        found = [(late[1] - early[1]) / (late[0] - early[0]) for early, late in zip(before, after, strict=True)]
        near = all(abs(one - self.speed) < abs(1 - self.speed) / 2 for one in found)
        return "" if near else f"speeds are {found}"

    def _read(self) -> list[tuple[float, float]]:
        """Return (harness's clock, victim's clock) for each victim. Each gets its own pair, as response times vary."""
        return [(time.monotonic(), clocks(member)[1]) for member in self.victims]

    def end(self) -> None:
        self.stop()


def of(how_many: str, base: type[Clocks]) -> type[Clocks]:
    return type(f"{base.__name__}_{how_many}", (base,), {"how_many": how_many, "leaves_majority": True})


CLOCKS: dict[str, type[Fault]] = {
    **{f"clock-jump-{how}": of(how, Jumps) for how in ("leader", "minority", "all")},
    **{f"clock-speed-{how}": of(how, Speeds) for how in ("leader", "minority", "all")},
}
