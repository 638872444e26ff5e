"""Computes a strict run's fingerprint (see replay.py) as its operations wait and receive entries.

The fingerprint is a hash of the run's state. A replay must reach the same fingerprints as the earlier attempts.
"""

from typing import Final, final

from kvstore.pb.tasks_pb2 import CANCELLED, JournalEntry
from kvstore.tasks.workflows.deliveries import Deliveries, Want
from kvstore.tasks.workflows.journal import INTERIM, Kind

# Journals hold fingerprints, so the way to compute them must not change.
_MODULUS: Final = 2**61 - 1
_FACTOR: Final = 1_000_003


@final
class StrictDeliveries(Deliveries):
    """Keeps the run's fingerprint."""

    _received = 0  # a hash of which operation has received which entry, in order
    _waiting = 0  # the sum of the waiting calls' hashes, so that the order in which branches start does not count
    last_event = 0  # the newest delivered entry that has ended an operation

    @property
    def fingerprint(self) -> int:
        return 1 + (self._received * _FACTOR + self._waiting) % _MODULUS  # 0 is reserved for "no fingerprint"

    def _count(self, want: Want, sign: int) -> None:
        super()._count(want, sign)
        self._waiting += sign * want.operation.call

    def _complete(self, want: Want, entry: JournalEntry) -> None:
        self._received = (self._received * _FACTOR + want.operation.call + entry.number) % _MODULUS
        if entry.kind not in INTERIM or want.is_interrupted:
            self.last_event = max(self.last_event, entry.number)
        super()._complete(want, entry)

    def missed_interruption(self, number: float) -> JournalEntry | None:
        """Return the next entry, if it records the interruption of a step that the replay has not interrupted."""
        # Only the entries of earlier attempts count, and only those since the run was last resumed.
        if not self._journal.rewound < number <= self._journal.loaded:
            return None
        if not self._offers or self._offers[0].rank != number:
            return None

        want, entry = self.peek()
        is_interruption = entry.kind == Kind.RETRY and entry.state == CANCELLED
        if is_interruption and not want.is_interrupted:
            return entry
        return None
