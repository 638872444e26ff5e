"""Where the history begins, and the errors for queries about anything earlier.

It may begin after revision 1 because it was pruned, or because the cluster was restored from a snapshot file.

    reader.first_revision               all keys are pruned before it; 0 if nothing is pruned
    reader.horizon.highest(low, high)   a read of these keys fails before it; a prefix may have a shorter retention
    reader.pruned.highest(low, high)    changes of these keys may be missing before it, also through a topic's limits

For example, all keys are pruned before revision 10, and those under "logs/" before 40. A topic has dropped its messages
before 70. Then `first_revision` is 10. For "logs/", both other bounds are 40. For the topic alone, both are 70.
For the topic together with other keys, they are 10 and 70.

The history usually goes back beyond `compact_revision`, except in a snapshot file, which lacks the compacted states.
A *record* has the time and the authors of a run of revisions. One record covers all revisions of a snapshot file.
"""

from datetime import UTC, datetime
from typing import Final

from kvstore.errors import Code, KvError
from kvstore.store.state.mvcc.history.records.lookup import (
    UNKNOWN_TIME,
    Records,
    is_from_restore,
    is_from_snapshot_file,
    read_record,
    time_of,
)
from kvstore.store.state.mvcc.meta_rows import REVISION_EMPTY
from kvstore.store.state.mvcc.store import EngineReader

_SECOND_NS: Final = 10**9


def first_known(reader: EngineReader) -> int:
    """Return the revision from which the history is complete. It is 1 unless the store was restored or pruned."""
    stored = read_record(reader, reader.first_revision)
    if stored is not None:
        last_revision, record = stored
        if is_from_snapshot_file(record):
            return last_revision  # the file may lack changes before its last revision
    return max(reader.first_revision, REVISION_EMPTY)


def is_complete_after(reader: EngineReader, revision: int, keys: tuple[bytes, bytes | None]) -> bool:
    """Whether the history has every change to the keys [low, high) after `revision`.

    Returns False if a restore skipped `revision`, because a client that saw it may have seen lost changes.
    """
    if revision + 1 < reader.pruned.highest(*keys):
        return False
    record, _ = Records(reader).of(revision)
    return not is_from_restore(record)


def check_known(reader: EngineReader, revision: int, keys: tuple[bytes, bytes | None] | None = None) -> None:
    """Raise KvError if the state at this revision is not available. Revision 1 is always the empty store.

    keys: a range [low, high) that must be available in full. Without it, one available key is enough.
    """
    if revision <= REVISION_EMPTY:
        return
    oldest_retained = reader.first_revision if keys is None else reader.horizon.highest(*keys)
    if revision < oldest_retained:
        raise pruned_error(reader, f"revision {revision}", oldest_retained)
    complete_from = first_known(reader)
    # A snapshot file has the state at each revision from its compact revision on, but at no earlier one.
    oldest_state = min(complete_from, reader.compact_revision)
    if revision < oldest_state:
        raise snapshot_file_error(complete_from, f"revision {revision} is older")


def pruned_error(reader: EngineReader, requested: str, start: int = 0) -> KvError:
    """Return the error for a pruned revision or time. `start` is where the history of the requested keys begins."""
    start = max(start, reader.first_revision)
    subject = "the history" if start == reader.first_revision else "the history of some of these keys"
    time = time_of(reader, start)
    if time != UNKNOWN_TIME:
        time += _SECOND_NS - 1  # rounds up, so that a query for the second shown succeeds
    made_at = shown_time(time)
    return KvError(
        Code.OUT_OF_RANGE, f"{subject} begins at revision {start}, made {made_at}: {requested} has been pruned"
    )


def snapshot_file_error(snapshot_revision: int, problem: str) -> KvError:
    return KvError(
        Code.OUT_OF_RANGE, f"the history begins with a snapshot file, at revision {snapshot_revision}: {problem}"
    )


def shown_time(time: int) -> str:
    if time == UNKNOWN_TIME:
        return "at an unknown time"
    return f"{datetime.fromtimestamp(time // _SECOND_NS, UTC):%Y-%m-%d %H:%M:%S} UTC"
