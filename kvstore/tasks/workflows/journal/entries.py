"""The kinds of journal entries. An operation, such as a step or a sleep, has one or more entries."""

from typing import Final

from kvstore.common.queues.task_rules import is_record
from kvstore.pb.tasks_pb2 import JournalEntry

Kind: Final = JournalEntry  # holds the constants of JournalEntry.Kind

# The kinds of entries with which an operation begins. Those of the first group stand for an effect.
EFFECTS: Final = (Kind.STEP, Kind.RETRY, Kind.CHILD)
BEGINNINGS: Final = (*EFFECTS, Kind.VALUE, Kind.PATCH, Kind.SLEEP, Kind.WAIT)
INTERIM: Final = (Kind.RETRY, Kind.SLEEP, Kind.WAIT)  # after these kinds, an operation needs another entry
# The kinds of entries in which a run stores its current fingerprint. A fingerprint is taken when all of the run's tasks
# are blocked, and `patched()` writes its entry without waiting for that.
FINGERPRINTED: Final = {*BEGINNINGS, Kind.TIMEOUT} - {Kind.PATCH}

NOTE: Final = "note"  # the key of the VALUE entries that belong to no operation
STEPS_IN_PROGRESS: Final = "steps in progress"  # the name of such an entry whose data has their names by their keys

# The `data` of a PATCH entry is JSON, and holds the answer that the run has got from `patched`.
PATCH_APPLIED: Final = b"true"  # the run takes the new code path
PATCH_SKIPPED: Final = b"false"  # the run takes the old code path; only lenient code has recorded this
PATCH_RETIRED: Final = b'"retired"'  # the run takes the new code path, and its code no longer has the old one


def is_event(entry: JournalEntry) -> bool:
    """Whether the cluster has written the entry, as for a signal or the end of a child. Workers write the others."""
    return not is_record(entry)
