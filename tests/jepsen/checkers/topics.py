"""Checks the topics workload.

For each published message, the consumer's writes commit exactly once per subscription. A consumer group keeps the order
within each key, and an ordered subscription keeps the order of the whole topic. No two messages with the same key are
assigned to consumers at once.
"""

from __future__ import annotations

from tests.jepsen.record import Call


def check_topics(calls: list[Call]) -> list[str]:
    published = {call.key: call for call in calls if call.f == "publish" and call.type != "fail"}
    read = [call for call in calls if call.f == "effects" and call.ok]
    if not read:
        return ["the consumers never reached the last message"]
    held = [call for call in calls if call.f == "holders" and call.ok]
    complaints = [f"a key has two holders: {call}" for call in held if len(set(call.value)) < len(call.value)]
    for kind, effects in read[-1].value.items():
        lost = {number for number, call in published.items() if call.ok} - {number for number, _, _ in effects}
        complaints += [f"{kind}: {number} was acknowledged, and is lost" for number in sorted(lost)]
        complaints += [] if effects else [f"{kind}: nothing was read"]
        last: dict[str, int] = {}
        for number, revision, times in effects:
            if number not in published:
                complaints.append(f"{kind}: nobody has published {number}")
                continue
            order = published[number].value if kind == "shared" else ""
            if times != 1:
                complaints.append(f"{kind}: {number} took effect {times} times")
            if revision <= last.get(order, 0):
                complaints.append(f"{kind}: {number} of revision {revision} came after {last[order]}")
            last[order] = revision
    return complaints
