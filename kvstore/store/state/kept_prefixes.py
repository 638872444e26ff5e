"""Applies the commands that change the list of kept prefixes (mvcc/history/kept.py)."""

from typing import Final

from kvstore.common.queues.topics import topic_key
from kvstore.errors import Code, KvError
from kvstore.pb.command_pb2 import HistoryCommand, HistoryState
from kvstore.pb.history_pb2 import KeptPrefix
from kvstore.store.state.mvcc.history.horizon import Horizon
from kvstore.store.state.mvcc.history.kept import KEPT_MAX, KEPT_PREFIX_BYTES_MAX, bounds_of, overlap
from kvstore.store.state.mvcc.meta_rows import REVISION_EMPTY, REVISION_FIRST_CHANGE

KEPT_OPS: Final = ("keep", "stop_keeping", "kept_size")

BAD_PREFIX: Final = KvError(
    Code.INVALID_ARGUMENT, f"kvstore: a kept prefix must have 1 to {KEPT_PREFIX_BYTES_MAX} bytes"
)
TOO_MANY_KEPT: Final = KvError(
    Code.FAILED_PRECONDITION,
    f"kvstore: at most {KEPT_MAX} prefixes and topics can be kept; keep a prefix that they share",
)


def check_kept_prefix(prefix: bytes) -> None:
    if not 0 < len(prefix) <= KEPT_PREFIX_BYTES_MAX:
        raise BAD_PREFIX.fresh()


def limits_conflict(topic: str) -> KvError:
    return KvError(Code.INVALID_ARGUMENT, f"kvstore: the topic {topic} cannot both be kept and have limits")


def apply_kept(state: HistoryState, command: HistoryCommand) -> None:
    """Apply one of KEPT_OPS to `state`. Raises KvError."""
    by_prefix = {kept.prefix: kept for kept in state.kept}
    if command.HasField("stop_keeping"):
        by_prefix.pop(command.stop_keeping, None)
    elif command.HasField("kept_size"):
        measured = command.kept_size
        if measured.prefix in by_prefix:
            _store_size(by_prefix[measured.prefix], measured)
    elif command.keep.prefix not in by_prefix:
        by_prefix[command.keep.prefix] = _newly_kept(state, command.keep)

    state.ClearField("kept")
    state.kept.extend([by_prefix[prefix] for prefix in sorted(by_prefix)])


def _newly_kept(state: HistoryState, requested: KeptPrefix) -> KeptPrefix:
    prefix = requested.prefix
    check_kept_prefix(prefix)
    if len(state.kept) >= KEPT_MAX:
        raise TOO_MANY_KEPT.fresh()
    for limits in state.topics:
        if not limits.keep_keys and overlap(prefix, topic_key(limits.topic)):
            raise limits_conflict(limits.topic)

    horizon = Horizon.decode(state.horizon, min_revision=state.first_revision)
    starts = [REVISION_EMPTY, requested.from_revision, horizon.highest(*bounds_of(requested))]
    starts += [start for topic, start in horizon.topics.items() if overlap(prefix, topic)]  # from former limits
    start = max(starts)
    return KeptPrefix(prefix=prefix, from_revision=start, is_complete=start <= REVISION_FIRST_CHANGE)


def _store_size(kept: KeptPrefix, measured: KeptPrefix) -> None:
    """Store a measurement, unless it is late or dates from an earlier time at which the prefix was kept."""
    if measured.from_revision == kept.from_revision and measured.measured_revision > kept.measured_revision:
        kept.CopyFrom(measured)
        kept.DiscardUnknownFields()
