"""Applies changes to the history's retention policy and to how much is pruned (the row `c history`), and erasures.

An operator sets the policy (`budget` in the command). When the history exceeds it, the leader proposes to prune up to a
revision (`forget`; server/space/history_pruning.py). Applying that only hides the changes. Each member then
deletes them in the background (mvcc/history/pruning.py). Likewise, applying an erasure only records it, and each
member then removes the values (mvcc/history/erasing.py).

A *horizon* gives, for each range of keys and for each topic with limits, the first revision that is still kept.
`a.raised(b)` takes the higher revision of both horizons for every key, and `capped` sets an upper bound.
"""

from kvstore.mvcc import schema
from kvstore.mvcc.history.horizon import Horizon
from kvstore.mvcc.store import history_state
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.command_pb2 import HistoryCommand, HistoryState
from kvstore.pb.history_pb2 import Erasure
from kvstore.state.txn import AppliedResult


def apply_history(group: WriteGroup, command: HistoryCommand, user: str = "") -> AppliedResult:
    if command.HasField("erase") and group.feature_level >= schema.LEVEL_DELIVERY:
        return _record_erasure(group, command.erase, user)

    state = history_state(group.get_cluster_row(schema.HISTORY))
    if command.HasField("budget"):
        state.budget.CopyFrom(command.budget)
    elif command.HasField("unread_bytes"):
        state.unread_bytes = command.unread_bytes
    else:
        _raise_horizon(group, state, command)
    group.put_cluster_row(schema.HISTORY, state.SerializeToString(deterministic=True))
    return AppliedResult(group.current_revision, b"")


def _raise_horizon(group: WriteGroup, state: HistoryState, command: HistoryCommand) -> None:
    """Hide the changes that the leader proposes to prune."""
    has_topic_limits = group.feature_level >= schema.LEVEL_TRANSACTIONS
    # Never prune revisions that clients can still read, whatever the leader proposed.
    proposed = Horizon.decode(command.forget_by_key, command.forget).capped(group.compact_revision)
    if has_topic_limits:
        starts = {topic.prefix: min(topic.revision, group.current_revision) for topic in command.forget_by_key.topics}
        proposed = proposed.raised(Horizon(topics=starts))

    horizon = Horizon.decode(state.horizon, state.first_revision).raised(proposed)
    state.first_revision = min(horizon.revisions)
    state.ClearField("horizon")
    # A horizon that is the same for all keys is stored as `first_revision` alone.
    if len(horizon.keys) > 1 or horizon.topics:
        state.horizon.CopyFrom(horizon.encode())

    if has_topic_limits:
        dropped = Horizon.decode(command.prune_dropped)
        pruned = Horizon.decode(state.pruned).raised(dropped).raised(horizon)
        state.ClearField("pruned")
        # Likewise, `pruned` is stored only if it differs from the horizon.
        if pruned != horizon:
            state.pruned.CopyFrom(pruned.capped(group.compact_revision).encode())


def _record_erasure(group: WriteGroup, erasure: Erasure, user: str) -> AppliedResult:
    """Store the record of an erasure. The result's body is that encoded Erasure."""
    last_number = group.get_cluster_row(schema.ERASURES) or b""  # a missing row counts as 0
    number = int.from_bytes(last_number, "big") + 1
    revision = group.current_revision
    if erasure.revision > 0:
        revision = min(erasure.revision, revision)

    row = Erasure(
        number=number, key=erasure.key, range_end=erasure.range_end, revision=revision, user=user, time=erasure.time
    ).SerializeToString()
    group.put_cluster_row(schema.ERASURE + schema.pack_u64(number), row)
    group.put_cluster_row(schema.ERASURES, schema.pack_u64(number))
    group.count_for_quota(len(row))
    return AppliedResult(group.current_revision, row)
