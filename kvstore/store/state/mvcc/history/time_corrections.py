"""Corrections of a cluster time that has run ahead.

The time of entries never goes back, so a correction rewrites no timer and no record. It only increases the *offset*:

    cluster time, which clients see = log time, which entries, timers and records hold - offset

The corrections are stored in one row among the task rows. So every backup that has the tasks' timers also has the
offset that converts them to cluster time.
"""

from collections.abc import Sequence
from typing import Final

from kvstore.pb.command_pb2 import TimeCorrection, TimeCorrections
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.store import EngineReader

ROW: Final = b"z"  # the row's key after the prefix schema.TASK


def parse_corrections(row: bytes | None) -> Sequence[TimeCorrection]:
    """Return the corrections, the oldest first."""
    return () if row is None else TimeCorrections.FromString(row).corrections


def read_corrections(store: EngineReader) -> Sequence[TimeCorrection]:
    return parse_corrections(store.get(schema.TASK + ROW))


def offset_of(corrections: Sequence[TimeCorrection]) -> int:
    """Return the offset in nanoseconds. It is a whole number of milliseconds."""
    return corrections[-1].offset if corrections else 0


def read_offset(store: EngineReader) -> int:
    return offset_of(read_corrections(store))


def date_of(corrections: Sequence[TimeCorrection], revision: int, log_time: int) -> int:
    """Return the cluster time of a revision.

    The result is capped at the time of any later correction. This keeps times in revision order, which lookups need.
    """
    earlier = [correction for correction in corrections if correction.revision < revision]
    later_times = [correction.time for correction in corrections if correction.revision >= revision]
    return min([log_time - offset_of(earlier), *later_times])
