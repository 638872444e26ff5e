"""The *stamp* that a run puts on each journal entry, so that replays can be compared with it.

Whenever all asyncio tasks of a run are blocked, its state follows from the journal so far. Its *fingerprint* is a hash
of which call has received which entry, and of the calls that are waiting. A stamp holds the latest fingerprint.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.journal.entries import Kind

NO_FINGERPRINT: Final = 0
_MARK: Final = 1  # the first of an entry's `numbers` if a stamp follows; lenient.py has another


class Stamp(NamedTuple):
    """What an entry records about the run's state. Journals store these fields as numbers, in this order."""

    taken_after: int = 0  # the number of the newest entry when the fingerprint was taken
    fingerprint: int = NO_FINGERPRINT
    called_after: int = 0  # the number of the newest delivered entry when the stamped operation was called
    is_handling_error: int = 0  # 1 if the operation was called while an exception was being handled

    @staticmethod
    def of(entry: JournalEntry) -> Stamp:
        """Return the entry's stamp, which is all zeros if it has none. Any further numbers are ignored."""
        return Stamp(*stamp_numbers(entry)[: len(Stamp._fields)])

    def numbers(self) -> list[int]:
        """Encode the stamp for `JournalEntry.numbers`."""
        return [_MARK, *self]


def stamp_numbers(entry: JournalEntry) -> Sequence[int]:
    """Return the numbers of the entry's stamp and those that follow it, or nothing if it has no stamp."""
    numbers = entry.numbers
    if not numbers or entry.kind > Kind.CHILD:  # the later kinds have other uses for `numbers`
        return ()
    return numbers[1:] if numbers[0] == _MARK else ()


def has_stamp(entry: JournalEntry) -> bool:
    """Whether the entry has a stamp. The entries of lenient code have none."""
    return bool(stamp_numbers(entry))
