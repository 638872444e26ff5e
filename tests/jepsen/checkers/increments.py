"""Checks the increments workload: no caller gets an error, no number is returned twice, and the sum is exact."""

from __future__ import annotations

from collections import Counter

from tests.jepsen.checkers.counter import check_counter
from tests.jepsen.record import Call


def check_increments(calls: list[Call]) -> list[str]:
    increments = [call for call in calls if call.f == "increment"]
    complaints = errors_of(increments)
    numbers = Counter(call.value for call in increments if call.ok)
    complaints += [f"{number} was returned {count} times" for number, count in numbers.items() if count > 1]
    sums = [call.value for call in calls if call.f == "read" and call.ok]
    if not sums:
        complaints.append("the sum was never read")
    elif sums[-1] != numbers.total():
        complaints.append(f"the sum is {sums[-1]} after {numbers.total()} increments")
    return complaints + check_counter(calls)


def errors_of(writes: list[Call]) -> list[str]:
    return [f"an error reached the caller: {call}" for call in writes if not call.ok]


def waits(calls: list[Call]) -> str:
    """Summarize how long the increments took under faults."""
    seconds = [(call.returned - call.invoked) / 1e9 for call in calls if call.f == "increment" and call.ok]
    slow = sum(one > 1 for one in seconds)
    return f"{slow} of {len(seconds)} increments took more than 1 s, the longest {max(seconds, default=0):.1f} s"
