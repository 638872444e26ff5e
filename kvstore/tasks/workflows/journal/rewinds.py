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

from kvstore.common.queues.task_rules import is_record
from kvstore.pb.tasks_pb2 import CANCELLED, JournalEntry
from kvstore.tasks.workflows.journal.entries import BEGINNINGS, INTERIM, Kind

ROUNDING_MS: Final = 2  # the error of a start time, which is computed from two rounded times


@final
class Rewinds:
    """What the RESUME entries of one journal have undone."""

    def __init__(self) -> None:
        self.last_resume_number = 0  # the number of the newest RESUME entry that has undone something, or 0
        self.forgotten: set[int] = set()  # the numbers of the failures and cancellations that no longer count
        self.discarded_keys: set[str] = set()  # the keys of the operations that a rerun replaces
        # A replay need not repeat the entries that followed from a failure. For each of their numbers, this holds the
        # number of the failure's first entry: {2: 2, 3: 2, 4: 2} in the example.
        self.failure_start_by_entry: dict[int, int] = {}

    def read(self, entries: list[JournalEntry]) -> None:
        """Apply the RESUME entries of a whole journal, each to the entries before it."""
        failure: JournalEntry | None = None  # the FAILED entry, unless the run has gone on since
        for index, entry in enumerate(entries):
            if entry.kind == Kind.RESUME:
                if failure is not None:
                    self.last_resume_number = entry.number
                    self._forget_failure(entries[:index], failure)
                if entry.numbers:  # a rerun from a step
                    self.last_resume_number = entry.number
                    rerun_from = entry.numbers[0]
                    self._discard_from(entries[:index], rerun_from)
                    self._forget_cancellations(entries[:index], rerun_from)
                failure = None
            elif is_record(entry):  # the run has written it, unlike a signal
                failure = entry if entry.kind == Kind.FAILED else None

    def _forget_failure(self, entries: list[JournalEntry], failure: JournalEntry) -> None:
        """Forget the causes of a failure, and the cancellations of other work that followed, so that both run again."""
        self.forgotten.update(failure.numbers)
        aftermath = _since_failure(entries, failure)
        for entry in aftermath:
            self.failure_start_by_entry[entry.number] = aftermath[0].number
            if entry.state == CANCELLED:
                self.forgotten.add(entry.number)

    def _discard_from(self, entries: list[JournalEntry], rerun_from: int) -> None:
        """Discard the step at entry `rerun_from` and the later operations, except those already running beside it."""
        beginnings = _beginnings_by_number(entries)
        rerun_step = beginnings.get(rerun_from)  # None if no operation begins there; then nothing is spared
        for entry in beginnings.values():
            is_spared = rerun_step is not None and _was_running_beside(entry, rerun_step)
            if entry.number >= rerun_from and not is_spared:
                self.discarded_keys.add(entry.key)

    def _forget_cancellations(self, entries: list[JournalEntry], rerun_from: int) -> None:
        """Keep a cancellation only if it was carried out before the entry `rerun_from`.

        A CANCEL entry is a client's request, and a later CANCELLING entry shows that the run has carried it out.
        """
        carried_out_at = [entry.number for entry in entries if entry.kind == Kind.CANCELLING]
        keep_until = max((number for number in carried_out_at if number < rerun_from), default=0)
        for entry in entries:
            if entry.number > keep_until and entry.kind in (Kind.CANCEL, Kind.CANCELLING):
                self.forgotten.add(entry.number)


def _beginnings_by_number(entries: list[JournalEntry]) -> dict[int, JournalEntry]:
    """Return the first entry of each operation. The entries of one operation share a key."""
    first_by_key: dict[str, JournalEntry] = {}
    for entry in entries:
        if entry.kind in BEGINNINGS:
            first_by_key.setdefault(entry.key, entry)
    return {entry.number: entry for entry in first_by_key.values()}


def _was_running_beside(entry: JournalEntry, step: JournalEntry) -> bool:
    """Whether another asyncio task had started the entry's operation before the step began."""
    return entry.branch != step.branch and _start_ms(entry) + ROUNDING_MS < _start_ms(step)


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
        ends_operation = entry.kind not in INTERIM  # unlike a retry, or the start of a wait
        if entry.number in causes and ends_operation:
            start = min(start, entry.number)
    index = bisect_left(entries, start, key=lambda entry: entry.number)
    return entries[index:]
