"""Runs a failure scenario on a reference server and on kvstore, and compares the responses line by line."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.compat.conformance.differential.coverage import ERRORS, Coverage
from tests.compat.conformance.differential.known import KNOWN, Seen, excuse
from tests.compat.conformance.rare.known import RARE
from tests.compat.conformance.rare.side import Side, a_side

TIMES_MAX = 3


@dataclass(frozen=True)
class Scenario:
    play: Callable[[Side], None]
    # For each reference version, the error texts or known differences that the scenario must produce
    met: dict[str, tuple[str, ...]]
    size: int = 3
    is_started: bool = True
    flags: Callable[[Path], Sequence[str]] = lambda folder: ()

    @property
    def name(self) -> str:
        return self.play.__name__

    def compare(self, folder: Path, reference: str) -> tuple[Coverage, list[str]]:
        """Run the scenario on both sides. Return its coverage, and the differences that are not known.

        The scenario is repeated if bad timing kept it from producing its expected errors.
        """
        for number in range(TIMES_MAX):
            (folder / str(number)).mkdir()
            coverage, differences = self._once(folder / str(number), reference)
            if not self.lacking(coverage, reference):
                break
        return coverage, differences

    def _once(self, folder: Path, reference: str) -> tuple[Coverage, list[str]]:
        (folder / "etcd").mkdir()
        (folder / "ours").mkdir()
        flags = self.flags(folder)
        with a_side(folder / "etcd", reference, self.size, flags) as etcd:
            self._tell(etcd)
        with a_side(folder / "ours", "", self.size, flags) as ours:
            self._tell(ours)
        coverage = Coverage()
        differences = []
        for theirs, line in zip(etcd.lines, ours.lines, strict=True):
            assert theirs.call == line.call, (theirs, line)
            coverage.count(theirs.call)
            row = ""
            if theirs.answer != line.answer:
                row = excuse(reference, Seen(line.call, line.message, theirs.answer, line.answer, 0), {**KNOWN, **RARE})
                if not row:
                    differences.append(f"{line.call}({line.message}): {theirs.answer!r} {line.answer!r}")
                    continue
                coverage.excused[row] += 1
            if not row or theirs.answer.endswith(tuple(ERRORS)):
                coverage.see(theirs.answer)
        return coverage, differences

    def lacking(self, coverage: Coverage, reference: str) -> set[str]:
        return set(self.met[reference]) - set(coverage.errors) - set(coverage.excused)

    def _tell(self, side: Side) -> None:
        if self.is_started:
            side.start(*range(self.size))
            for member in range(self.size):
                side.wait_serves(member)
        self.play(side)
