"""Judges what the testbed has recorded about the workloads of tests/support/workloads, which check themselves."""

from collections import Counter
from collections.abc import Sequence
from typing import Any

from tests.jepsen.record import PROGRAMS

CHECKS_MIN = 10  # a workload that has done nothing still calls `expect` a few times at its end


def check_programs(names: Sequence[str], lines: list[dict[str, Any]]) -> list[str]:
    complaints = [f"{process}: {text}" for process, text in _recorded("complaint", lines)]
    checks = dict(_recorded("checks", lines))
    for name in names:
        if name not in checks:
            complaints.append(f"{name} did not finish")
        elif checks[name] < CHECKS_MIN:
            complaints.append(f"{name} did too little: it checked only {checks[name]} conditions")
    return complaints


def summary(lines: list[dict[str, Any]]) -> str:
    checks = ", ".join(f"{count} checks by {name}" for name, count in _recorded("checks", lines))
    marks = Counter(name for _, name in _recorded("mark", lines))
    return f"{checks}; " + " ".join(f"{name}={count}" for name, count in sorted(marks.items()))


def _recorded(kind: str, lines: list[dict[str, Any]]) -> list[tuple[str, Any]]:
    return [(line["key"], line["value"]) for line in lines if (line["process"], line["f"]) == (PROGRAMS, kind)]
