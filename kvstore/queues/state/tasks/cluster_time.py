"""Reads and corrects the cluster's time, which is the log time minus an offset.

z   -> TimeCorrections (kvstore/store/state/mvcc/history/time_corrections.py)

A correction changes nothing if the time is off by a second or less. After the time is set back, cron schedules return
to their calendar within seconds, interval schedules keep their rhythm, and rate limits and simple tokens are
unaffected. After it is set forward, simple tokens and retention by age count the skipped time, and earlier changes keep
their dates. A retry across that jump can be refused if its idempotency key is timed, and applied again with any other
key.
"""

from typing import Final

from kvstore.errors import Code, KvError
from kvstore.pb.command_pb2 import TimeCorrection, TimeCorrections
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.timer_rows import MILLISECOND
from kvstore.store.state.mvcc.history.time_corrections import ROW, offset_of, parse_corrections

CORRECTIONS_MAX: Final = 100  # maximum number of time corrections; all are stored in one small row


def time_offset(rows: TaskRows) -> int:
    """Return by how many nanoseconds the log time is ahead of the cluster time."""
    return offset_of(parse_corrections(rows.get(ROW)))


def correct(rows: TaskRows, revision: int, now: int, time: int) -> None:
    """Record that the cluster time is `time` at log time `now`. A forward correction is ignored. Raises KvError."""
    corrections = parse_corrections(rows.get(ROW))
    offset = (now - time) // MILLISECOND * MILLISECOND
    if time <= 0 or offset <= offset_of(corrections):
        return
    if len(corrections) >= CORRECTIONS_MAX:
        raise KvError(Code.FAILED_PRECONDITION, f"kvstore: the time can be corrected {CORRECTIONS_MAX} times at most")

    added = TimeCorrection(revision=revision, time=now - offset, offset=offset)
    rows.put(ROW, TimeCorrections(corrections=[*corrections, added]).SerializeToString())
