"""Predicts which recorded calls a workflow's changed code is still going to make.

A replayed call *claims* its *record*, the first journal entry that an earlier attempt wrote for it.

    journal           new code
                      await wait_for("approval")    # an *added wait*
    1  STEP charge    await step(charge)

While the replay stands at the wait, it cannot see whether `charge` follows or was deleted. A *probe* finds out: it is
a second replay without any effect, in which added calls end at once. It gives up if the code uses their results.

Positions are entry numbers, and `inf` lies beyond all entries. The replay's `cursor` is the newest entry that its
function has received.
"""

from math import inf
from typing import NamedTuple, final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.journal.journal import Journal
from kvstore.tasks.workflows.lenient.deliveries import LenientDeliveries
from kvstore.tasks.workflows.lenient.operations import LenientOperation, operation_of
from kvstore.tasks.workflows.lenient.replay import LenientReplay


class ProbeResult(NamedTuple):
    """The records that a probe has left unclaimed. The defaults say that the code still makes every recorded call."""

    unclaimed_keys: frozenset[str] = frozenset()
    certain_until: float = inf  # if the probe gave up: the number of the last entry that it had delivered
    taken_at: int = 0  # the number of the journal's newest entry at the time of the probe

    def has_claimed(self, record: JournalEntry) -> bool:
        """Whether the code certainly still makes the record's call."""
        return record.key not in self.unclaimed_keys

    def is_call_deleted(self, record: JournalEntry) -> bool:
        """Whether the code certainly no longer makes the record's call. After `certain_until`, that is unknown."""
        return record.key in self.unclaimed_keys and record.number <= self.certain_until


@final
class Forecast:
    """What is known from the latest probe. Without a probe, nothing is known."""

    def __init__(self, journal: Journal, replay: LenientReplay, deliveries: LenientDeliveries) -> None:
        self._journal = journal
        self._replay = replay
        self._deliveries = deliveries
        self.probe: ProbeResult | None = None  # the run sets this before its replay would skip a record

    def is_known_to_be_called(self, record: JournalEntry) -> bool:
        return self.probe is not None and self.probe.has_claimed(record)

    def is_known_to_be_deleted(self, record: JournalEntry) -> bool:
        return self.probe is not None and self.probe.is_call_deleted(record)

    def is_outdated(self, probe: ProbeResult) -> bool:
        """Whether a new probe could tell more than this one."""
        if self._journal.store.is_dry:  # a replay without effects gets no new results
            return False
        if self._journal.last_number <= probe.taken_at:  # the probe has seen all entries
            return False
        if self._replay.position.cursor < probe.certain_until:  # the probe is still ahead of the replay
            return False

        # An added step runs whatever the forecast is, so only a wait without a record is worth another probe.
        unmatched_requests = self._deliveries.adoption.candidates()
        return any(operation_of(request).is_sleep_or_wait for request in unmatched_requests)

    def find_completed_call_after_added_wait(self) -> JournalEntry | None:
        """Return the record of a completed call that an added wait keeps the replay from reaching, like `charge`."""
        first_after_wait = self._first_number_after_added_wait()
        for record in self._replay.unclaimed.values():
            # If the probe has claimed a record and this replay has not, a wait that the probe skips lies before it.
            is_after_wait = record.number >= first_after_wait or self.is_known_to_be_called(record)
            if is_after_wait and self._journal.recorded_end(record.key) is not None:
                return record
        return None

    def _first_number_after_added_wait(self) -> float:
        """Return the number of the first entry that comes after an open added wait, or infinity."""
        first_number = inf
        for operation in map(operation_of, self._deliveries.requests):
            if operation.is_sleep_or_wait:
                first_number = min(first_number, self._first_number_after(operation))
        return first_number

    def _first_number_after(self, wait: LenientOperation) -> float:
        """Return the number of the first entry that follows an added wait: 1 in the module's example.

        For a wait that is not known to be added, return infinity.
        """
        number = wait.backdated_to or inf  # it is set if the replay has already placed the wait in the run's past
        if self.probe is None:
            return number
        is_added_by_this_attempt = wait.is_inserted and not wait.has_record
        if is_added_by_this_attempt:  # if the probe gave up, it did so at this wait
            return min(number, self.probe.certain_until + 1)
        return number
