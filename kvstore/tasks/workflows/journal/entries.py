"""The kinds of journal entries. An operation, such as a step or a sleep, has one or more entries."""

from collections.abc import Sequence
from typing import Final

from kvstore.common.task_rules import is_record
from kvstore.pb.tasks_pb2 import JournalEntry

Kind: Final = JournalEntry  # holds the constants of JournalEntry.Kind

# The kinds of entries with which an operation begins. Those of the first group stand for an effect.
EFFECTS: Final = (Kind.STEP, Kind.RETRY, Kind.CHILD)
BEGINNINGS: Final = (*EFFECTS, Kind.VALUE, Kind.PATCH, Kind.SLEEP, Kind.WAIT)
INTERIM: Final = (Kind.RETRY, Kind.SLEEP, Kind.WAIT)  # after these kinds, an operation needs another entry

NOTE: Final = "note"  # the key of the VALUE entries that belong to no operation
# In an operation's entry, `numbers` is a *stamp*: one of these, and then what that mode needs for later replays.
STRICT_STAMP: Final = 1
LENIENT_STAMP: Final = 2

# The `data` of a PATCH entry is JSON, and holds the answer that the run has got from `patched`.
PATCH_APPLIED: Final = b"true"  # the run takes the new code path
PATCH_SKIPPED: Final = b"false"  # the run takes the old code path; only lenient runs record this
PATCH_RETIRED: Final = b'"retired"'  # the run takes the new code path, and its code no longer has the old one


def is_event(entry: JournalEntry) -> bool:
    """Whether the cluster has written the entry, as for a signal or the end of a child. Workers write the others."""
    return not is_record(entry)


def stamp_of(entry: JournalEntry, mode: int) -> Sequence[int]:
    """Return the numbers of the entry's stamp, or nothing if it has no stamp of this mode."""
    numbers = entry.numbers
    if not numbers or entry.kind > Kind.CHILD:  # the later kinds have other uses for `numbers`
        return ()
    return numbers[1:] if numbers[0] == mode else ()
