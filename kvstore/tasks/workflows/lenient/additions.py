"""Collects both sides of a change to a workflow's code: the calls that are new, and the records that are left over.

A replayed call *claims* its *record*, the first journal entry that an earlier attempt wrote for it. Steps and children
are *effects*. Suppose that the journal has `reserve, charge, ship`, and new code calls `reserve, bill, ship`. Then
`bill` is an *addition*, and `charge` is an *unclaimed effect*. Both lie between the same two records, so verdicts.py
concludes that `bill` would charge a second time.

An unclaimed effect also *reserves its name*: while `charge(7)` is unclaimed, `charge(8)` counts as a repetition of
it, wherever the new code makes that call.
"""

from collections import Counter
from typing import final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.lenient.operations import LenientOperation
from kvstore.tasks.workflows.lenient.records import has_branch_id


@final
class Additions:
    """The effects without a record that were called while unclaimed records remained."""

    def __init__(self) -> None:
        self.operations: list[LenientOperation] = []  # the replay appends each addition as it is about to start
        # The identities (digests of kind, name and arguments) of the calls that a trial replay has shown to replace
        # no record. The scheduler adds them.
        self.harmless_identities: set[str] = set()
        self._since_last_record: list[LenientOperation] = []  # new calls of any kind whose next record is unknown

    @property
    def identities(self) -> set[str]:
        """The identities of the additions, except for those that have found a record after all."""
        return {operation.identity for operation in self.operations if not operation.has_record}

    def note_new_call(self, operation: LenientOperation) -> None:
        self._since_last_record.append(operation)

    def note_record(self, number: int) -> None:
        """Tell the new calls since the previous record that this record follows them."""
        for operation in self._since_last_record:
            operation.next_record_number = number
        self._since_last_record.clear()


@final
class UnclaimedEffects:
    """The records of steps and children that no call has claimed, and the names that they reserve."""

    def __init__(self) -> None:
        self.records: dict[str, JournalEntry] = {}  # by key, in the journal's order
        self._reserved_names: Counter[str] = Counter()

    def add(self, record: JournalEntry) -> None:
        self.records[record.key] = record
        if reserves_name(record):
            self._reserved_names[record.name] += 1

    def discard(self, key: str) -> None:
        record = self.records.pop(key, None)
        if record is not None and reserves_name(record):
            self._reserved_names[record.name] -= 1

    def is_name_reserved(self, name: str) -> bool:
        return self._reserved_names[name] > 0


def reserves_name(record: JournalEntry) -> bool:
    """Whether a new call with the name of this unclaimed record counts as a repetition of it."""
    is_from_older_worker = not has_branch_id(record)
    if is_from_older_worker:  # that worker may have left the record unused itself
        return False
    # An *inserted* record was itself an addition. During a deploy, workers with the older code rightly skip it.
    return not record.is_inserted
