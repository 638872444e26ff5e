"""Computes a strict run's fingerprint (see replay.py) as its operations wait and receive entries.

The fingerprint is a hash of the run's state. A replay must reach the same fingerprints as the earlier attempts.
"""

from typing import Final, final

from kvstore.pb.tasks_pb2 import CANCELLED, JournalEntry
from kvstore.tasks.workflows.deliveries import Deliveries
from kvstore.tasks.workflows.entries import INTERIM, Kind
from kvstore.tasks.workflows.entry_request import EntryRequest

# Journals hold fingerprints, so the way to compute them must not change.
_MODULUS: Final = 2**61 - 1
_FACTOR: Final = 1_000_003


@final
class StrictDeliveries(Deliveries):
    """Hands journal entries to the operations that wait for them, and keeps the run's fingerprint up to date."""

    _deliveries_hash = 0  # a hash of which operation has received which entry, in order
    _waiting_sum = 0  # the sum of the waiting calls' hashes, so that the order in which branches start does not count
    last_end_number = 0  # the newest delivered entry that has ended an operation

    @property
    def fingerprint(self) -> int:
        state_hash = (self._deliveries_hash * _FACTOR + self._waiting_sum) % _MODULUS
        return 1 + state_hash  # 0 is reserved for "no fingerprint"

    def _count(self, request: EntryRequest, sign: int) -> None:
        """Count a request that begins to wait (`sign` is 1) or stops waiting (-1)."""
        super()._count(request, sign)
        self._waiting_sum += sign * request.operation.call_hash

    def _complete(self, request: EntryRequest, entry: JournalEntry) -> None:
        """Deliver the entry, and add that delivery to the hash."""
        delivery = request.operation.call_hash + entry.number
        self._deliveries_hash = (self._deliveries_hash * _FACTOR + delivery) % _MODULUS
        ends_operation = entry.kind not in INTERIM or request.is_interrupted
        if ends_operation:
            self.last_end_number = max(self.last_end_number, entry.number)
        super()._complete(request, entry)

    def missed_interruption(self, number: float) -> JournalEntry | None:
        """Return the next entry, if it records the interruption of a step that the replay has not interrupted."""
        # Only the entries of earlier attempts count, and only those since the run was last resumed.
        if not self._journal.rewinds.last_at < number <= self._journal.past.loaded_until:
            return None
        delivery = self.select_next()
        if delivery is None or delivery.rank != number:
            return None  # no operation waits for this entry

        entry = delivery.entry
        is_interruption = entry.kind == Kind.RETRY and entry.state == CANCELLED
        if is_interruption and not delivery.request.is_interrupted:
            return entry
        return None
