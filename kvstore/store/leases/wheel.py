"""A lease, and the timer wheel that says when the leader checks each lease again.

The wheel divides time into slots of SLOT_SECONDS. A lease that is added for the time 10.1 is in the slot from 10.0 to
10.25, and becomes due when that slot has passed.

A keep-alive does not touch the wheel: a lease that is still alive when it becomes due is simply added again. For
100,000 leases, one such round measured 33 ms (97 ms for a heap with lazy deletion), and the wheel takes 8 bytes per
lease (80 for the heap).
"""

from collections import deque
from collections.abc import Iterator
from typing import Final, final

from kvstore.store.state.mvcc.leases import LeaseRow

SLOT_SECONDS: Final = 0.25


@final
class Lease:
    __slots__ = ("expiry", "id", "remaining", "term", "ttl")

    def __init__(self, id_: int, row: LeaseRow) -> None:
        self.id = id_
        self.ttl = row.ttl
        self.remaining = row.remaining  # the seconds that were left at its checkpoint; 0 if it has none
        self.expiry = 0.0
        self.term = -1  # the term in which this member, as the leader, last granted or renewed the lease

    @property
    def logged_ttl(self) -> int:
        """The seconds that the log gives the lease: those of its checkpoint, or else its full TTL."""
        return self.remaining or self.ttl


@final
class TimerWheel:
    def __init__(self, now: float) -> None:
        self._slots: dict[int, list[Lease]] = {}  # the slots that have not passed, by number
        self._next_slot = int(now / SLOT_SECONDS)  # the number of the first slot that has not passed
        self._due_slots: deque[Iterator[Lease]] = deque()  # the leases that are left of each passed slot

    def add(self, lease: Lease, due_at: float) -> None:
        slot = max(int(due_at / SLOT_SECONDS), self._next_slot)
        leases = self._slots.get(slot)
        if leases is None:
            self._slots[slot] = [lease]
        else:
            leases.append(lease)

    def add_due(self, leases: list[Lease]) -> None:
        """Add leases that are due at once."""
        self._due_slots.append(iter(leases))

    def advance(self, now: float) -> None:
        """Make the leases of all slots that have passed due."""
        while (self._next_slot + 1) * SLOT_SECONDS <= now:
            leases = self._slots.pop(self._next_slot, None)
            if leases:
                self.add_due(leases)
            self._next_slot += 1

    def pop_due(self) -> Lease | None:
        """Remove and return the next lease that is due, if there is one."""
        while self._due_slots:
            lease = next(self._due_slots[0], None)
            if lease is not None:
                return lease
            self._due_slots.popleft()
        return None
