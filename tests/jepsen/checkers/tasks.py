"""Checks the tasks workload.

Each acknowledged task completes exactly once, its result and its key come from the same attempt, and no task exists
that was not submitted.
"""

from __future__ import annotations

from tests.jepsen.record import Call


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
        if submit is None or submit.type == "fail":
            complaints.append(f"{name} is there, its submit: {submit}")
        elif state != "done":
            complaints.append(f"{name} is {state} at the end")
        elif key != [result, 1]:
            complaints.append(f"{name} has the result {result!r}, and its key is {key}")
    return complaints + ([] if ends else ["no task was done"])
