"""What a workflow run stores in its journal entries so that changed code can replay them, and how to read it.

A call's *record* is its first entry. Entries are referred to by their numbers, which start at 1, so 0 means none.
Entries from workers of version 0.3 have no `Stamp`.

A replay *delivers* the entries to the waiting calls in order. If new code adds a call before recorded ones, that
call's entry is the newest but is needed earlier. So it is *backdated*: marked for delivery before an older entry.
"""

from collections.abc import Sequence
from typing import NamedTuple

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.journal.entries import LENIENT_STAMP, stamp_of


class Stamp(NamedTuple):
    """What an entry tells later replays: when to deliver it, which line made it, and how far the run had come.

    For example, `settled_until=5, in_progress=[h]` says: "Of the calls that I made before I received entry 5, only
    the call with the hash h has no record yet." If a replay makes another such call, new code must have added it.

    Its layout in `JournalEntry.numbers` is:

        LENIENT_STAMP, backdated_to, line_digest, settled_until, len(in_progress), *in_progress, *signalled
    """

    backdated_to: int = 0  # deliver the stamped entry just before the entry with this number
    line_digest: int = 0  # for an `asyncio.sleep`, a digest of the calling line's code
    settled_until: int = 0  # the stamp covers the calls made before the entry with this number was delivered
    in_progress: Sequence[int] = ()  # the hashes of those calls that had no record yet
    signalled: Sequence[int] = ()  # the hashes of the waits that have got a signal; receiving one writes no entry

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


def has_branch_id(record: JournalEntry) -> bool:
    """Whether `record.branch`, the id of the calling asyncio task, is valid."""
    # 0 is a valid branch id, so test the call's hash. Older workers stored neither.
    return record.call != 0


def is_from_asyncio_sleep(record: JournalEntry) -> bool:
    """Whether a SLEEP record comes from `asyncio.sleep`. Only that has data: a digest of its line's text."""
    return bool(record.data)


def backdating_of(entry: JournalEntry) -> int:
    """Return the number of the entry before which this entry is delivered, or 0 if it is not backdated."""
    numbers = stamp_of(entry, LENIENT_STAMP)  # the numbers after the marker
    return numbers[0] if numbers else 0  # `Stamp.backdated_to`, without the cost of decoding the rest


def line_digest_of(entry: JournalEntry) -> int | bytes:
    """Return a value that is equal for sleeps from the same line: the stamp's digest, or else that in the data."""
    stamp = Stamp.of(entry)
    return entry.data if stamp is None else stamp.line_digest
