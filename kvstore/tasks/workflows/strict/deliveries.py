"""Computes a strict run's fingerprint as its operations (steps, children, sleeps and waits) wait and receive entries.

The fingerprint is a hash of the run's state. A replay must reach the same fingerprints as the earlier attempts.
"""

from typing import Final, final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.engine.deliveries import Deliveries
from kvstore.tasks.workflows.engine.entry_request import EntryRequest
from kvstore.tasks.workflows.engine.replay import Operation, Replay
from kvstore.tasks.workflows.journal.entries import INTERIM
from kvstore.tasks.workflows.journal.journal import Journal

# Journals hold fingerprints, so the way to compute them must not change.
_MODULUS: Final = 2**61 - 1
_FACTOR: Final = 1_000_003


@final
class StrictDeliveries(Deliveries):
    """Hands journal entries to the operations that wait for them, and keeps the run's fingerprint up to date."""

    def __init__(self, journal: Journal, replay: Replay[Operation]) -> None:
        super().__init__(journal, replay)
        self._deliveries_hash = 0  # a hash of which operation has received which entry, in order
        self._waiting_sum = 0  # the sum of the waiting calls' hashes, which does not depend on their order
        self.last_end_number = 0  # the newest delivered entry that has ended an operation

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
