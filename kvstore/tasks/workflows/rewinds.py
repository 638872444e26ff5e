"""Works out which entries of a journal no longer count, because somebody has resumed the run or rerun it from a step.

Resuming deletes nothing. It appends a RESUME entry, and each later replay ignores the failure:

    1  STEP reserve
    2  STEP charge, with an error    forgotten, so `charge` runs again
    3  STEP release                  compensation, which the resumed run need not call
    4  FAILED, numbers=[2]
    5  RESUME

A rerun is a RESUME entry whose `numbers` name a step's entry. That step and the later operations run again.
"""

from bisect import bisect_left
from typing import Final, final

from kvstore.common.task_rules import is_record
from kvstore.pb.tasks_pb2 import CANCELLED, JournalEntry
from kvstore.tasks.workflows.entries import BEGINNINGS, INTERIM, Kind

ROUNDING_MS: Final = 2  # the error of a start time, which is computed from two rounded times


@final
class Rewinds:
    def __init__(self) -> None:
        self.last_at = 0  # the number of the newest RESUME entry that has undone something, or 0
        self.forgotten: set[int] = set()  # the numbers of the failures and cancellations that no longer count
        self.discarded_keys: set[str] = set()  # the keys of the operations that a rerun replaces
        # Maps the number of each entry from a failure on to the number at which that failure began. In the module's
        # example, this is {2: 2, 3: 2, 4: 2}.
        self.aftermath: dict[int, int] = {}

    def read(self, entries: list[JournalEntry]) -> None:
        """Apply the RESUME entries of a whole journal, each to the entries before it."""
        failure: JournalEntry | None = None  # the FAILED entry, unless the run has gone on since
        for index, entry in enumerate(entries):
            if entry.kind == Kind.RESUME:
                if failure is not None:
                    self.last_at = entry.number
                    self._forget_failure(entries[:index], failure)
                if entry.numbers:  # a rerun from a step
                    self.last_at = entry.number
                    rerun_from = entry.numbers[0]
                    self._discard_from(entries[:index], rerun_from)
                    self._forget_cancellations(entries[:index], rerun_from)
                failure = None
            elif is_record(entry):
                failure = entry if entry.kind == Kind.FAILED else None

    def _forget_failure(self, entries: list[JournalEntry], failure: JournalEntry) -> None:
        self.forgotten.update(failure.numbers)
        aftermath = _since_failure(entries, failure)
        for entry in aftermath:
            self.aftermath[entry.number] = aftermath[0].number
            if entry.state == CANCELLED:
                self.forgotten.add(entry.number)

    def _discard_from(self, entries: list[JournalEntry], number: int) -> None:
        """Discard the operations from this entry on, except those that another branch had started before it."""
        first_entries = {entry.key: entry for entry in reversed(entries) if entry.kind in BEGINNINGS}
        rerun_step = next((entry for entry in first_entries.values() if entry.number == number), JournalEntry())
        for key, entry in first_entries.items():
            began_before = _start_ms(entry) + ROUNDING_MS < _start_ms(rerun_step)
            ran_beside = began_before and entry.branch != rerun_step.branch
            if entry.number >= number and not ran_beside:
                self.discarded_keys.add(key)

    def _forget_cancellations(self, entries: list[JournalEntry], number: int) -> None:
        """Forget the cancellations that had not begun before this entry."""
        begun = [entry.number for entry in entries if entry.kind == Kind.CANCELLING and entry.number < number]
        last_kept = max(begun, default=0)
        for entry in entries:
            if entry.number > last_kept and entry.kind in (Kind.CANCEL, Kind.CANCELLING):
                self.forgotten.add(entry.number)


def _start_ms(entry: JournalEntry) -> int:
    """Return when an operation began. A step gets its entry only when it ends."""
    return entry.time_ms - entry.took_ms


def _since_failure(entries: list[JournalEntry], failure: JournalEntry) -> list[JournalEntry]:
    """Return the entries from the one that has failed the run, or from the first step of its compensation."""
    causes = set(failure.numbers)
    start = failure.number
    if failure.compensated_from:
        start = min(start, failure.compensated_from)
    for entry in entries:
        if entry.number in causes and entry.kind not in INTERIM:
            start = min(start, entry.number)
    index = bisect_left(entries, start, key=lambda entry: entry.number)
    return entries[index:]
