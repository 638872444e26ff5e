"""Environment: the state that all members of one run share.

It holds the options, the event loop with its virtual time, the network, and the run's trace, coverage marks (marks.py)
and violations.
"""

import zlib
from collections import Counter
from pathlib import Path
from typing import Final

from raft.testing.loop import MILLISECOND, SimLoop
from tests.sim.member.marks import ALL_MARKS
from tests.sim.member.network import Network
from tests.sim.member.options import Options
from tests.sim.member.tcp import Tcp

_ONLY_SHOWN: Final = frozenset({"client", "log", "raft"})  # these events are part of the trace, but not of the hash


class Environment:
    def __init__(self, options: Options, path: Path, trace: list[str] | None) -> None:
        self.options = options
        self.path = path
        self.loop = SimLoop()
        self.injected: Counter[str] = Counter()
        self.marks: Counter[str] = Counter()
        self.hash = 0  # a hash of the run's events, to check determinism
        self.tracing = trace is not None
        self._trace = trace
        self.calm = False  # True once the fault phase is over
        self.complaints: list[str] = []
        self.network = Network(options, self.loop, self.injected)
        self.tcp = Tcp(options, self.loop)

    def note(self, event: str, detail: str = "", *, member: str = "-", term: str = "-", log: str = "") -> None:
        """Add an event to the trace and the hash. `Member.note` supplies the `member`, `term` and `log` columns."""
        line = f"{self.loop.now / MILLISECOND:11.3f} {member:>4} {event:<14} {term:>6} {log:<24} {detail}"
        if event not in _ONLY_SHOWN:
            self.hash = zlib.crc32(line.encode(), self.hash)
        if self._trace is not None:
            self._trace.append(line)

    def mark(self, name: str) -> None:
        assert name in ALL_MARKS, f"no such mark: {name}"
        self.marks[name] += 1

    def complain(self, text: str) -> None:
        if len(self.complaints) < 10:
            self.complaints.append(text)
            self.note("violation", text.splitlines()[0])
