"""Checks the tasks workload.

Each task whose submission was acknowledged completes exactly once. Its result and the key that it writes come from the
same attempt. No task exists that was not submitted. A task that is meant to fail is dead-lettered, and exactly one
failure handler runs for it.
"""

from __future__ import annotations

from tests.jepsen.record import Call

HANDLED = "handled"  # what a failure handler writes to the key of its task
HANDLER_IDS = "kvstore/id/failure/"


def is_doomed(name: str) -> bool:
    return name.endswith("5")


def check_tasks(calls: list[Call]) -> list[str]:
    submits = {call.key: call for call in calls if call.f == "submit"}
    read = [call for call in calls if call.f == "ends" and call.ok]
    if not read:
        return ["the tasks were never read"]
    ends = read[-1].value
    lost = [call for call in submits.values() if call.ok and call.key not in ends]
    complaints = [f"{call.key} was acknowledged, and is lost: {call}" for call in lost]
    for name, (state, result, key) in ends.items():
        submit = submits.get(name)
        if name.startswith(HANDLER_IDS):
            if state != "done" or not is_doomed(result):
                complaints.append(f"the handler {name} is {state} at the end, and ran for {result!r}")
        elif submit is None or submit.type == "fail":
            complaints.append(f"{name} is there, its submit: {submit}")
        elif is_doomed(name):
            if (state, key) != ("failed", [HANDLED, 1]):
                complaints.append(f"{name} must fail and be handled once, but is {state}, and its key is {key}")
        elif state != "done":
            complaints.append(f"{name} is {state} at the end")
        elif key != [result, 1]:
            complaints.append(f"{name} has the result {result!r}, and its key is {key}")
    return complaints + ([] if ends else ["no task was done"])
