"""Checks the lease workload, allowing for requests with an unknown outcome.

- A key disappears only after its lease was revoked, or was not renewed for its TTL. An acknowledged renewal counts from
  the time that it was sent.
- Once a client has seen that a lease is gone, no renewal succeeds and none of its keys exists.
- No renewal returns a longer TTL than was granted.
- All keys of a lease are deleted in one revision.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field

from kvstore.pb import kv_pb2
from tests.jepsen.record import NEVER, Call
from tests.support.consistency.checkers import Truth

SECOND = 10**9
GONE = 0  # the TTL that a keep-alive returns for a lease that does not exist


@dataclass
class _Lease:
    ttl: int = 0  # the granted TTL, or 0 if unknown
    renewals: list[Call] = field(default_factory=list)  # the grant and the successful keep-alives
    revokes: list[Call] = field(default_factory=list)
    bound: dict[str, Call] = field(default_factory=dict)
    away: list[Call] = field(default_factory=list)  # calls that observed that the lease is gone
    there: list[Call] = field(default_factory=list)

    @property
    def revoking(self) -> int:
        """The earliest time at which the lease may have been revoked."""
        return min((one.invoked for one in self.revokes if one.type != "fail"), default=NEVER)

    def renewed(self, before: int) -> int:
        """Return when the latest renewal was sent, among those that were acknowledged before the given time."""
        return max((one.invoked for one in self.renewals if one.returned < before), default=0)


def _gather(calls: list[Call]) -> dict[int, _Lease]:
    leases: dict[int, _Lease] = defaultdict(_Lease)
    owner: dict[str, int] = {}
    for call in calls:
        if call.f == "grant" and call.ok:
            lease = leases[int(call.key)]
            lease.ttl = call.value
            lease.renewals.append(call)
        elif call.f == "bind":
            owner[call.key] = int(call.asked)
            leases[int(call.asked)].bound[call.key] = call
        elif call.f == "revoke":
            leases[int(call.key)].revokes.append(call)
            if call.ok:
                leases[int(call.key)].away.append(call)
        elif call.f == "keepalive" and call.ok:
            lease = leases[int(call.key)]
            (lease.away if call.value == GONE else lease.renewals).append(call)
    for call in calls:
        if call.f == "read" and call.ok and call.key in owner:
            lease = leases[owner[call.key]]
            if call.value is not None:
                lease.there.append(call)
            elif lease.bound[call.key].ok and lease.bound[call.key].returned < call.invoked:
                lease.away.append(call)
    return leases


def check_lease(calls: list[Call], truth: Truth | None, fastest: float = 1.0) -> list[str]:
    """Return the violations. `fastest` is the highest rate at which a member's clock may have run."""
    complaints: list[str] = []
    for number, lease in sorted(_gather(calls).items()):
        if not lease.ttl:
            continue
        who = f"lease {number} of {lease.ttl} s"
        for call in lease.away:
            renewed = lease.renewed(call.invoked)
            if call.returned < min(renewed + int(lease.ttl * SECOND / fastest), lease.revoking):
                complaints.append(f"{who}: renewed at {renewed}, gone too early for {call}")
        first = min((call.returned for call in lease.away), default=NEVER)
        for call in (*lease.renewals, *lease.there):
            if call.invoked > first:
                complaints.append(f"{who}: gone at {first}, and there again for {call}")
        complaints += [f"{who}: promised {one.value} s: {one}" for one in lease.renewals if one.value > lease.ttl]
        if truth is not None:
            ends = {revision for key in lease.bound for revision in _deletions(truth, key)}
            if len(ends) > 1:
                complaints.append(f"{who}: its keys went in the revisions {sorted(ends)}")
    return complaints


def _deletions(truth: Truth, key: str) -> list[int]:
    return [
        revision
        for revision in truth.revisions_of(key.encode())
        for event in truth.events[revision]
        if event.kv.key == key.encode() and event.type == kv_pb2.Event.DELETE
    ]
