"""Tests that the checker of the workflows workload accepts a valid history, and names each kind of violation."""

import json
from typing import Any

import pytest

from tests.jepsen.checker_support import assert_complaint, call
from tests.jepsen.checkers.workflows import STEPS, WORKERS, check_workflows, sent_key, summary
from tests.jepsen.record import Call

SIGNALS = [0, 1, 2]
ALL = dict.fromkeys(STEPS, 5)  # every step has added 5
FIRST = {"0": 5}


def seen(steps: dict[str, int], signals: list[int], **more: Any) -> str:
    return json.dumps({"steps": steps, "signals": signals, **more})


def example(runs: Any = None, keys: Any = None, executions: Any = (), wanted: int = 4) -> list[Call]:
    """Return a valid history, changed by the arguments. None removes a run or a key.

    All runs get signals. 15 and 195 have a child. 39 is cancelled after one step, and 195 while it awaits its child.
    """
    before_child = dict.fromkeys(STEPS[:-1], 5)
    steps = {"3": ALL, "15": ALL, "15-child": FIRST, "39": FIRST, "195": before_child, "195-child": FIRST}
    added = [f"{id_}/{name}" for id_, names in steps.items() for name in names]
    signals = [(id_, value) for id_ in ("3", "15", "39", "195") for value in SIGNALS]
    all_runs = {
        "3": ["done", seen(ALL, SIGNALS)],
        "15": ["done", seen(ALL, SIGNALS, child={"steps": FIRST, "signals": []})],
        "15-child": ["done", seen(FIRST, [])],
        **{id_: ["cancelled", ""] for id_ in ("39", "195", "195-child")},
    }
    all_keys = {
        **{key: ["5", 1] for key in added},
        **{key: ["1", 1] for one in signals if (key := sent_key(*one))},
        "39/undo": [seen(FIRST, []), 1],
        "195/undo": [seen(before_child, SIGNALS), 1],
        "195-child/undo": [seen(FIRST, []), 1],
    }
    read = {
        "runs": {id_: end for id_, end in (all_runs | (runs or {})).items() if end},
        "keys": {key: state for key, state in (all_keys | (keys or {})).items() if state},
        "executions": [*(f"{key} key-{key} 5" for key in added), *executions],
    }
    sent = [call("submit", id_, [0], 0, 1) for id_, value in signals if not value]
    sent += [call("signal", id_, value, 10 * value, 10 * value + 1) for id_, value in signals if value]
    return [*sent, call("ends", "", wanted, 90, 91, "ok", read)]


HISTORIES = {
    "valid": (example(), ""),
    "step repeated without a commit": (example(executions=["3/4 key-3/4 6", "3/4 key-3/4 0"]), ""),
    "cancelled before it began": (example(keys={"39/0": None, "39/undo": None}), ""),
    "never read": (example()[:-1], "never read"),
    "too few runs": (example(wanted=5), "only 4 of 5 runs"),
    "signal refused": ([call("signal", "3", 2, 0, 1, "fail"), *example()], "an error reached the caller"),
    "run lost": (example({"3": None}), "run 3 is lost"),
    "child lost": (example({"15-child": None}), "run 15-child is lost"),
    "run from nowhere": (example({"2": ["done", ""]}), "run 2 exists"),
    "wake-up lost": (example({"3": ["delayed", "signal item"]}), "run 3 is stranded: delayed: signal item"),
    "run failed": (example({"3": ["failed", "oh"]}), "run 3 is failed: oh"),
    "step committed twice": (example(keys={"3/4": ["10", 2]}), "3/4 was written 2 times"),
    "step's write lost": (example(keys={"3/4": None}), "run 3 is done, but has committed"),
    "failed try committed": (example(keys={"3/4": ["6", 1]}, executions=["3/4 key-3/4 0"]), "no successful execution"),
    "result of another execution": (example(keys={"3/4": ["6", 1]}, executions=["3/4 key-3/4 6"]), "seen the steps"),
    "wrong result of a child": (example({"15": ["done", seen(ALL, SIGNALS, child={})]}), "seen the child"),
    "signal lost": (example({"3": ["done", seen(ALL, [0, 2])]}), "seen the signals [0, 2]"),
    "signal repeated": (example({"3": ["done", seen(ALL, [0, 1, 2, 2])]}), "seen the signals [0, 1, 2, 2]"),
    "signals reordered": (example({"3": ["done", seen(ALL, [1, 0, 2])]}), "seen the signals [1, 0, 2]"),
    "signal lost before a cancellation": (example(keys={"39/undo": [seen(FIRST, [1]), 1]}), "seen the signals [1]"),
    "signal without its write": (example(keys={"15/sent-1": None}), "15/sent-1 is missing"),
    "signal's write repeated": (example(keys={"15/sent-1": ["2", 2]}), "15/sent-1 was written 2 times"),
    "cancellation lost": (example({"39": ["delayed", "signal item"]}), "run 39 is stranded"),
    "child not cancelled": (example({"195-child": ["delayed", "signal never"]}), "run 195-child is stranded"),
    "no compensation": (example(keys={"39/undo": None}), "has not compensated"),
    "compensation misses a step": (example(keys={"39/undo": [seen({}, []), 1]}), "seen the steps {}"),
    "compensation repeated": (example(keys={"39/undo": [seen(FIRST, []), 2]}), "39/undo was written 2 times"),
    "compensation without a cancellation": (example(keys={"3/undo": ["{}", 1]}), "run 3 is done, but"),
    "idempotency key changed": (example(executions=["3/4 other 6"]), "several idempotency keys"),
    "idempotency key shared": (example(executions=["39/1 key-3/4 6"]), "share the idempotency key"),
}


@pytest.mark.parametrize("name", HISTORIES)
def test_workflow_checker_names_each_violation(name: str) -> None:
    found, why = HISTORIES[name]
    assert_complaint(check_workflows(found), why)


def test_summary_counts_repeated_steps_and_only_the_faults_that_hit() -> None:
    lines = [
        *({"process": WORKERS, "f": f, "value": runs} for f, runs in [("kill", 3), ("kill", 0), ("pause", 1)]),
        *({"process": "nemesis", "f": f, "time_ns": at} for f, at in [("halves", 5), ("end halves", 6), ("ring", 50)]),
    ]
    text = summary(example(executions=["3/4 key-3/4 6", "3/2 key-3/2 0"]), lines)
    assert "4 runs (2 cancelled), 2 children, 12 signals, 32 steps (1 executed more than once" in text
    assert "1 retried on purpose" in text
    assert "1 of 2 kills and 1 of 1 pauses hit" in text
    assert "1 of 2 cluster faults met unfinished runs: {'halves': 1}" in text
