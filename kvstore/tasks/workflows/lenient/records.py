"""What a workflow run stores in its journal entries so that changed code can replay them, and how to read it.

A call's *record* is its first entry. Entries are referred to by their numbers, which start at 1, so 0 means none.
Entries from workers of version 0.3 have no `Stamp`.
"""

from collections.abc import Sequence
from typing import NamedTuple

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.journal.entries import LENIENT_STAMP, stamp_of


class Stamp(NamedTuple):
    """How far a run had come when it wrote an entry.

    For example, `settled_until=5, in_progress=[h]` says: "Of the calls that I made before I received entry 5, only
    the call with the hash h has no record yet." If a replay makes another such call, new code must have added it.

    Its layout in `JournalEntry.numbers` is:

        LENIENT_STAMP, backdated_to, line_digest, settled_until, len(in_progress), *in_progress, *signalled
    """

    backdated_to: int = 0  # deliver the stamped entry just before the entry with this number
    line_digest: int = 0  # for an `asyncio.sleep`, a digest of the calling line's code
    settled_until: int = 0  # the stamp accounts for all calls before the delivery of this entry
    in_progress: Sequence[int] = ()  # the hashes of those calls that had no record yet
    signalled: Sequence[int] = ()  # the hashes of the waits that have got their signal, which no entry shows

    @staticmethod
    def of(entry: JournalEntry) -> "Stamp | None":
        numbers = stamp_of(entry, LENIENT_STAMP)  # the numbers after the marker
        if not numbers:
            return None
        backdated_to, line_digest, settled_until, count, *calls = numbers
        return Stamp(backdated_to, line_digest, settled_until, calls[:count], calls[count:])

    def numbers(self) -> list[int]:
        head = [LENIENT_STAMP, self.backdated_to, self.line_digest, self.settled_until, len(self.in_progress)]
        return [*head, *self.in_progress, *self.signalled]


def names_its_branch(record: JournalEntry) -> bool:
    """Whether `record.branch`, the id of the calling task, is valid. Older workers stored neither it nor `call`."""
    return record.call != 0


def is_from_asyncio_sleep(record: JournalEntry) -> bool:
    """Whether a SLEEP record comes from `asyncio.sleep`. Only that stores data, which is a digest of its line."""
    return bool(record.data)


def backdating_of(entry: JournalEntry) -> int:
    """Return the number of the entry before which this entry is delivered, or 0 if it is not backdated."""
    numbers = stamp_of(entry, LENIENT_STAMP)  # the numbers after the marker
    return numbers[0] if numbers else 0  # `Stamp.backdated_to`, without the cost of decoding the rest


def line_of(entry: JournalEntry) -> int | bytes:
    """Return a value that is equal for sleeps from the same line. Version 0.3 stored it in the entry's data."""
    stamp = Stamp.of(entry)
    return entry.data if stamp is None else stamp.line_digest
