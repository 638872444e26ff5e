"""Checks the ttl workload: a key never expires before its TTL has passed, and is not returned long after that.

The TTL starts at some moment between the put's request and its response.
"""

from __future__ import annotations

from tests.jepsen.checkers.increments import errors_of
from tests.jepsen.checkers.lease import SECOND
from tests.jepsen.record import Call

EARLY_SECONDS = 0.01  # the tolerance for early expiry, since times are rounded to milliseconds
LATE_SECONDS = 1.0  # the documented limit on how long an expired key may still be returned


def check_ttl(calls: list[Call]) -> list[str]:
    puts = {call.key: call for call in calls if call.f == "put-ttl"}
    complaints = errors_of(list(puts.values()))
    for read in calls:
        put = puts.get(read.key)
        if read.f != "read" or not read.ok or put is None or not put.ok or read.invoked < put.returned:
            continue
        early = put.asked - (read.returned - put.invoked) / SECOND
        late = (read.invoked - put.returned) / SECOND - put.asked
        if read.value is None and early > EARLY_SECONDS:
            complaints.append(f"gone early, by at least {early:.3f} s: {put} {read}")
        elif read.value is not None and late > LATE_SECONDS:
            complaints.append(f"returned late, by at least {late:.3f} s: {put} {read}")
    return complaints
