"""Checks the workflows workload.

Each run finishes. Each of its steps has committed exactly once, and the run has seen the result of the execution that
committed. It has received each signal once and in order. A cancelled run has compensated once, for exactly the steps
that committed. All executions of a step had the same idempotency key, and no other step had that key.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Any

from tests.jepsen.checkers.increments import errors_of
from tests.jepsen.record import Call
from tests.jepsen.workflow_app import CHILD, LAST_SIGNAL, UNDO, Shape

STEPS = "0123456789"  # the names of a run's steps; a child has only the first
WORKERS = "workers"  # the process of the history lines that record the faults of workers


def sent_key(id_: str, value: int) -> str:
    """Return the key that is incremented in one transaction with this signal, or "" if the signal is sent alone."""
    return f"{id_}/sent-{value}" if (int(id_) + value) % 4 == 0 else ""


class Ends:
    """What the runs have left in the store, and in the file of executions."""

    def __init__(self, read: dict[str, Any]) -> None:
        self.runs: dict[str, list[str]] = read["runs"]
        self.keys: dict[str, list[Any]] = read["keys"]
        self.amounts: dict[str, list[int]] = defaultdict(list)  # by step: one for each execution; 0 if it raised
        self.idempotency_keys: dict[str, set[str]] = defaultdict(set)  # by step
        for step, idempotency_key, amount in map(str.split, read["executions"]):
            self.amounts[step].append(int(amount))
            self.idempotency_keys[step].add(idempotency_key)

    def committed(self, id_: str) -> dict[str, int]:
        """Return the amounts that the run's steps have added."""
        return {name: int(self.keys[f"{id_}/{name}"][0]) for name in STEPS if f"{id_}/{name}" in self.keys}


def _last_read(calls: list[Call]) -> Call | None:
    return next((call for call in reversed(calls) if call.f == "ends" and call.ok), None)


def check_workflows(calls: list[Call]) -> list[str]:
    read = _last_read(calls)
    if read is None:
        return ["the runs were never read"]
    ends = Ends(read.value)
    complaints = errors_of([call for call in calls if call.f in ("submit", "signal", "cancel")])
    sent = {call.key: list(call.asked) for call in calls if call.f == "submit" and call.ok}  # the signals of each run
    for call in calls:
        if call.f == "signal" and call.ok and call.key in sent:
            sent[call.key].append(call.asked)
    if len(sent) < read.asked:
        complaints.append(f"only {len(sent)} of {read.asked} runs were started in time")
    for id_, signals in sent.items():
        complaints += _check_family(ends, id_, signals)
    known = {*sent, *(id_ + CHILD for id_ in sent if Shape.of(int(id_)).has_child)}
    complaints += [f"the run {id_} exists, but was not started" for id_ in ends.runs if id_ not in known]
    return [*complaints, *_check_writes(ends), *_check_idempotency_keys(ends)]


def _check_family(ends: Ends, id_: str, signals: list[int]) -> Iterator[str]:
    """Check a run and its child."""
    shape = Shape.of(int(id_))
    child = id_ + CHILD
    for key in filter(None, [sent_key(id_, value) for value in signals]):
        if key not in ends.keys:
            yield f"{key} is missing, although its signal was acknowledged"
    expected: dict[str, Any] = {"signals": signals}
    if shape.has_child and not shape.is_cancelled:
        expected["child"] = {"steps": ends.committed(child), "signals": []}
    yield from _check_run(ends, id_, STEPS, expected, is_cancelled=shape.is_cancelled)
    if shape.has_child and (child in ends.runs or not shape.is_cancelled):
        yield from _check_run(ends, child, STEPS[0], {"signals": []}, is_cancelled=shape.is_cancelled)


def _check_run(ends: Ends, id_: str, steps: str, expected: dict[str, Any], *, is_cancelled: bool) -> Iterator[str]:
    """Compare what a run has seen with what its steps have committed, and with `expected`."""
    if id_ not in ends.runs:
        yield f"the run {id_} is lost"
        return
    (state, result), committed, undone = ends.runs[id_], ends.committed(id_), ends.keys.get(f"{id_}/{UNDO}")
    if state != ("cancelled" if is_cancelled else "done"):
        yield f"the run {id_} is {'' if state in ('done', 'failed', 'cancelled') else 'stranded: '}{state}: {result}"
        return
    if is_cancelled and undone is None:  # that is right only if it was cancelled before it began
        if committed:
            yield f"the run {id_} was cancelled, and has not compensated for {committed}"
        return
    if not is_cancelled and (undone is not None or set(committed) != set(steps)):
        yield f"the run {id_} is done, but has committed the steps {sorted(committed)} and the compensation {undone}"
    seen = json.loads(undone[0] if is_cancelled and undone else result)
    if is_cancelled and "6" not in committed:  # this step follows the last signal
        expected = expected | {"signals": expected["signals"][: len(seen["signals"])]}
    for what, value in (expected | {"steps": committed}).items():
        if seen.get(what) != value:
            yield f"the run {id_} has seen the {what} {seen.get(what)} instead of {value}"


def _check_writes(ends: Ends) -> Iterator[str]:
    for key, (value, version) in ends.keys.items():
        if version != 1:
            yield f"{key} was written {version} times"
        elif key.rpartition("/")[2] in STEPS and int(value) not in ends.amounts.get(key, ()):
            yield f"{key} is {value}, which no successful execution of its step has added"


def _check_idempotency_keys(ends: Ends) -> Iterator[str]:
    owners: dict[str, str] = {}
    for step, found in ends.idempotency_keys.items():
        if len(found) > 1:
            yield f"the step {step} had several idempotency keys: {sorted(found)}"
        for key in found:
            if owners.setdefault(key, step) != step:
                yield f"the steps {owners[key]} and {step} share the idempotency key {key}"


def summary(calls: list[Call], lines: list[dict[str, Any]]) -> str:
    """Say how much the runs have done, how many steps were repeated, and how many faults have hit."""
    read = _last_read(calls)
    if read is None:
        return ""
    ends = Ends(read.value)
    states = [state for id_, (state, _) in ends.runs.items() if not id_.endswith(CHILD)]
    starts, signals = ([call for call in calls if call.f == f and call.ok] for f in ("submit", "signal"))
    repeated = sum(len(amounts) - amounts.count(0) > 1 for amounts in ends.amounts.values())
    retried = sum(0 in amounts for amounts in ends.amounts.values())
    of_workers = [line for line in lines if line["process"] == WORKERS]
    injected = Counter(one["f"] for one in of_workers)
    hit = Counter(one["f"] for one in of_workers if one["value"])
    # A run cannot finish before its last signal, so a fault between two of its signals has certainly met it unfinished.
    first = {call.key: call.returned for call in starts if call.asked}
    spans = [(first[call.key], call.invoked) for call in signals if call.asked == LAST_SIGNAL and call.key in first]
    faults = [line for line in lines if line["process"] == "nemesis" and not line["f"].startswith("end ")]
    met = Counter(one["f"] for one in faults if any(start < one["time_ns"] < end for start, end in spans))
    return (
        f"{len(states)} runs ({states.count('cancelled')} cancelled), {len(ends.runs) - len(states)} children, "
        f"{len(first) + len(signals)} signals, {len(ends.amounts)} steps "
        f"({repeated} executed more than once because of faults, {retried} retried on purpose); "
        f"{hit['kill']} of {injected['kill']} kills and {hit['pause']} of "
        f"{injected['pause']} pauses hit a worker that was executing runs, {injected['exit']} workers exited; "
        f"{met.total()} of {len(faults)} cluster faults met unfinished runs: {dict(sorted(met.items()))}"
    )
