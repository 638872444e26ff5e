"""Tests that the checkers accept valid example histories and name each kind of violation."""

from pathlib import Path
from typing import Any

import pytest

from tests.jepsen.checker_support import call
from tests.jepsen.checkers.append import check_append
from tests.jepsen.checkers.set import check_set
from tests.jepsen.record import Call, calls, history
from tests.support.cluster import Member
from tests.support.consistency.agreement import check_log
from tests.support.consistency.checkers import check_linearizable

# Logs

WHOLE = '{"level": "info", "msg": "starting"}'
CUT = '{"level": "warning", "msg": "no stream to'  # cut off by SIGKILL; the next process appends to the same line
GOOD_LOGS = [f"{WHOLE}\n{WHOLE}\n", f"{CUT}{WHOLE}\n", f"{CUT}{CUT}{WHOLE}\n", f"made by the test\n{WHOLE}\n"]
BAD_LOGS = [
    (f'{WHOLE}\n{{"level": "error", "msg": "oh"}}\n', "oh"),
    (f'{{"level": "error", "msg": "a han{WHOLE}\n', "a han"),
    (f'{CUT}{{"level": "critical", "msg": "refused"}}\n', "refused"),
    ('{"level": "error", "msg": "hid{"level": "error", "msg": "made by the test"}\n', "hid"),
    (f"{WHOLE}\nTraceback\n", "Traceback"),
    (f"Fatal Python er{WHOLE}\n", "Fatal"),
]


def check_log_of(text: str, path: Path) -> None:
    member = Member("m1", path, 1, 2)
    member.expected.append("made by the test")
    member.log_path.write_text(text)
    check_log(member)


@pytest.mark.parametrize("text", GOOD_LOGS)
def test_log_check_accepts_expected_and_truncated_lines(text: str, tmp_path: Path) -> None:
    check_log_of(text, tmp_path)


@pytest.mark.parametrize(("text", "complaint"), BAD_LOGS)
def test_log_check_reports_unexpected_errors(text: str, complaint: str, tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match=complaint):
        check_log_of(text, tmp_path)


# Sets


def add(element: int, begin: int, end: int, kind: str = "ok") -> Call:
    return call("add", "s", element, begin, end, kind)


def read(elements: list[int], begin: int, end: int) -> Call:
    return call("read", "s", None, begin, end, "ok", elements)


GOOD_SETS = [
    [add(1, 0, 1), read([1], 2, 3)],
    [add(1, 0, 5), read([], 2, 3), read([1], 6, 7)],  # a concurrent read may miss the element
    [add(1, 0, 5), read([1], 2, 3), read([1], 6, 7)],
    # An add with an unknown outcome may take effect late
    [add(1, 0, 0, "info"), read([], 2, 3), read([1], 4, 5), read([1], 6, 7)],
    [add(1, 0, 1, "fail"), read([], 2, 3)],
]
BAD_SETS = [
    ([add(1, 0, 1), read([], 2, 3)], "was there"),  # an acknowledged element is lost
    # An element disappears after it was read
    ([add(1, 0, 9), read([1], 2, 3), read([], 4, 5), read([1], 10, 11)], "was there"),
    ([add(1, 0, 1, "fail"), read([1], 2, 3)], "add fail"),
    ([read([1], 2, 3), add(1, 4, 5), read([1], 6, 7)], "began at"),  # an element is read before it was added
    ([add(1, 0, 1), read([1, 1], 2, 3)], "twice"),
    ([add(1, 0, 1), read([1, 2], 2, 3)], "never added"),
    ([add(1, 0, 1)], "never read"),
]


@pytest.mark.parametrize("found", GOOD_SETS)
def test_set_checker_accepts_a_valid_history(found: list[Call]) -> None:
    assert check_set(found) == []


@pytest.mark.parametrize(("found", "why"), BAD_SETS)
def test_set_checker_names_the_violation(found: list[Call], why: str) -> None:
    assert any(why in complaint for complaint in check_set(found))


# Lists


def txn(steps: str, begin: int, end: int, kind: str = "ok") -> Call:
    """Build a transaction from steps separated by "; ". "a x 1" appends 1 to x, and "r x 1,2" reads [1, 2] from x."""
    done: list[list[Any]] = []
    for step in steps.split("; "):
        what, key, *rest = step.split()
        elements = [int(one) for one in rest[0].split(",")] if rest else []
        done.append(["append", key, elements[0]] if what == "a" else ["r", key, elements])
    return call("txn", "", done, begin, end, kind)


GOOD_LISTS = [
    [txn("a x 1", 0, 1), txn("a x 2; r x 1,2", 2, 3), txn("r x 1,2; r y", 4, 5)],
    [txn("a x 1", 0, 0, "info"), txn("r x", 2, 3), txn("r x 1", 4, 5)],
    [txn("a x 1; a x 2", 0, 9), txn("r x", 1, 2), txn("r x 1,2", 10, 11)],
    [txn("a x 1", 0, 9), txn("a x 2", 0, 9), txn("r x 2,1", 10, 11)],
    [txn("a x 1", 0, 1, "fail"), txn("r x", 2, 3)],
]
BAD_LISTS = [
    ([txn("a x 1", 0, 1), txn("r x", 2, 3)], "in no read"),
    ([txn("a x 1", 0, 1), txn("a x 2", 2, 3), txn("r x 1", 4, 5), txn("r x 2,1", 4, 5)], "no beginning"),
    ([txn("a x 1", 0, 1), txn("r x 1,1", 2, 3)], "twice"),
    ([txn("r x 1", 2, 3)], "never appended"),
    ([txn("a x 1", 0, 1, "fail"), txn("r x 1", 2, 3)], "certainly failed"),
    ([txn("a x 1; a x 2", 0, 1), txn("r x 1", 0, 1), txn("r x 1,2", 2, 3)], "between the appends"),
    ([txn("a x 1; r x", 0, 1), txn("r x 1", 2, 3)], "had appended"),
    # Stale read: the append completed before the read began.
    ([txn("a x 1", 0, 1), txn("r x", 2, 3), txn("r x 1", 4, 5)], "cycle"),
    # Write skew: two concurrent transactions each miss the other's append.
    ([txn("r x; a y 1", 0, 9), txn("r y; a x 2", 0, 9), txn("r x 2; r y 1", 10, 11)], "cycle"),
    # Lost update: both transactions read the same list and then append to it.
    ([txn("r x; a x 1", 0, 9), txn("r x; a x 2", 0, 9), txn("r x 1,2", 10, 11)], "cycle"),
    # The list has the appends in the wrong order: 1 had completed before 2 began.
    ([txn("a x 1", 0, 1), txn("a x 2", 2, 3), txn("r x 2,1", 4, 5)], "cycle"),
    # A read sees only half of a transaction.
    ([txn("a x 1; a y 1", 0, 9), txn("r x 1; r y", 0, 9), txn("r x 1; r y 1", 10, 11)], "cycle"),
]


@pytest.mark.parametrize("found", GOOD_LISTS)
def test_append_checker_accepts_a_valid_history(found: list[Call]) -> None:
    assert check_append(found) == []


@pytest.mark.parametrize(("found", "why"), BAD_LISTS)
def test_append_checker_names_the_violation(found: list[Call], why: str) -> None:
    assert any(why in complaint for complaint in check_append(found)), check_append(found)


# The register, checked from history lines


def line(process: int, kind: str, f: str, value: Any, time: int, **more: Any) -> dict[str, Any]:
    return {"process": process, "type": kind, "f": f, "key": "chaos/0", "value": value, "time_ns": time} | {
        "revision": 0,
        **more,
    }


WRITE = [line(0, "invoke", "write", "1", 1), line(0, "ok", "write", "1", 2, revision=2)]
CAS = [line(1, "invoke", "cas", ["1", "2"], 3), line(1, "info", "cas", ["1", "2"], 4)]


def reading(value: str | None, begin: int) -> list[dict[str, Any]]:
    saw = None if value is None else [value, 0, 0, 0]
    return [line(2, "invoke", "read", None, begin), line(2, "ok", "read", value, begin + 1, saw=saw)]


@pytest.mark.parametrize(
    ("lines", "good"),
    [
        ([*WRITE, *reading("1", 10)], True),
        ([*WRITE, *reading(None, 10)], False),
        ([*WRITE, *CAS, *reading("1", 10), *reading("2", 20)], True),  # an unknown outcome may take effect late
        ([*WRITE, *CAS, *reading("2", 10), *reading("1", 20)], False),
        ([*CAS, *reading("2", 10)], False),  # the expected value never existed
        ([*WRITE, line(1, "invoke", "cas", ["1", "2"], 3), *reading("2", 10)], True),  # the cas never completes
        (
            [*WRITE, CAS[0], line(1, "fail", "cas", ["1", "2"], 4, error="FAILED_PRECONDITION: x"), *reading("2", 10)],
            False,
        ),
        # A cas whose comparison failed counts as a read of the value that it saw.
        ([*WRITE, CAS[0], line(1, "fail", "cas", ["1", "2"], 4, error="compare", saw=["1", 0, 0, 0])], True),
        ([*WRITE, CAS[0], line(1, "fail", "cas", ["1", "2"], 4, error="compare", saw=None)], False),
    ],
)
def test_register_checker_accepts_only_linearizable_histories(lines: list[dict[str, Any]], good: bool) -> None:
    assert (check_linearizable(history(calls(lines))) == []) is good
