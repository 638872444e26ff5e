"""Applies the commands that set the history's retention policy, prune the history, or erase values from it.

An operator sets the policy (`budget` in the command). When the history exceeds it, the leader proposes to prune up to a
revision (`forget`; operations/retention/history_pruning.py). Applying that only hides the changes. Each member then
deletes them in the background (mvcc/history/pruning.py). Likewise, applying an erasure only records it, and each
member then removes the values (mvcc/history/erasing.py).

A *horizon* gives, for each range of keys and for each topic with limits, the first revision that is still kept.
`a.raised(b)` takes the higher revision of both horizons for every key. The state has two horizons:

    horizon   where the history begins for readers
    pruned    how far its rows may be deleted: `horizon`, advanced past the messages that topic limits have dropped
              (`prune_dropped` in the command)

For example, with a horizon of 100, a topic whose limit has dropped its messages before 150 may be pruned up to 150.
"""

from hashlib import blake2b

from kvstore.common import levels
from kvstore.errors import POLICY_CHANGED
from kvstore.pb.command_pb2 import HistoryCommand, HistoryState
from kvstore.pb.history_pb2 import Erasure, HistoryBudget
from kvstore.store.state.kept_prefixes import KEPT_OPS, apply_kept
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.history.horizon import Horizon
from kvstore.store.state.mvcc.history.kept import KeptPrefixes
from kvstore.store.state.mvcc.store import history_state
from kvstore.store.state.txn.txn import AppliedResult


def apply_history(group: WriteGroup, command: HistoryCommand, user: str = "") -> AppliedResult:
    if command.HasField("erase") and group.feature_level >= levels.DELIVERY:
        return _record_erasure(group, command.erase, user)

    state = history_state(group.get_cluster_row(schema.HISTORY))
    if command.HasField("budget"):
        _check_expected_policy(group, state, command)
        state.budget.CopyFrom(command.budget)
    elif command.HasField("unread_bytes"):
        state.unread_bytes = command.unread_bytes  # how much extra history is kept for subscriptions that lag
    elif command.WhichOneof("op") in KEPT_OPS:
        apply_kept(state, command)
    elif command.HasField("backlogged") and group.feature_level >= levels.NO_EVICTION:
        del state.backlogged[:]
        state.backlogged.extend(command.backlogged.topics)
    elif command.HasField("large") and group.feature_level >= levels.NO_EVICTION:
        del state.large[:]
        state.large.extend(command.large.topics)
    else:
        _apply_pruning(group, state, command)  # an erasure below levels.DELIVERY ends here too, and prunes nothing
    group.put_cluster_row(schema.HISTORY, state.SerializeToString(deterministic=True))
    return AppliedResult(group.current_revision, b"")


def has_default_size(state: HistoryState) -> bool:
    """Whether the size limit of the history follows the quota."""
    return not state.HasField("budget") or state.budget.follows_quota


def policy_digest(policy: HistoryBudget) -> int:
    limits = [getattr(policy, name) if policy.HasField(name) else None for name in ("bytes", "age_seconds")]
    ages = sorted((rule.prefix.hex(), rule.age_seconds) for rule in policy.prefixes)
    return int.from_bytes(blake2b(repr((limits, ages)).encode(), digest_size=8).digest())


def _check_expected_policy(group: WriteGroup, state: HistoryState, command: HistoryCommand) -> None:
    """Keep two concurrent changes from undoing each other. Without a stored policy, nobody has come first."""
    if group.feature_level < levels.EXPECTED_POLICY or not command.HasField("expected_digest"):
        return
    if state.HasField("budget") and policy_digest(state.budget) != command.expected_digest:
        raise POLICY_CHANGED.fresh()


def _apply_pruning(group: WriteGroup, state: HistoryState, command: HistoryCommand) -> None:
    # The leader may have made its proposal before a prefix was kept.
    proposed = KeptPrefixes(state.kept).spared(_proposed_horizon(group, command))
    horizon = _advance_horizon(state, proposed)
    if group.feature_level >= levels.TRANSACTIONS:
        dropped = Horizon.decode(command.prune_dropped)
        _advance_pruned(state, horizon, dropped, group.compact_revision)


def _proposed_horizon(group: WriteGroup, command: HistoryCommand) -> Horizon:
    """Return the horizon that the leader proposes, lowered to what is safe."""
    proposed = Horizon.decode(command.forget_by_key, min_revision=command.forget)
    # Clients can still read the revisions since the last compaction, so no range of keys may lose those.
    key_ranges = proposed.capped(group.compact_revision)  # a new horizon, which has no topics
    if group.feature_level < levels.TRANSACTIONS:
        return key_ranges

    # A topic's start only hides messages and deletes no rows, so it need not wait for a compaction.
    starts = {topic.prefix: min(topic.revision, group.current_revision) for topic in command.forget_by_key.topics}
    return key_ranges.raised(Horizon(topics=starts))


def _advance_horizon(state: HistoryState, proposed: Horizon) -> Horizon:
    """Advance the stored horizon to the proposed one, and return the result."""
    horizon = Horizon.decode(state.horizon, min_revision=state.first_revision).raised(proposed)
    state.first_revision = min(horizon.revisions)
    state.ClearField("horizon")
    # A horizon that is the same for all keys is stored as `first_revision` alone.
    if len(horizon.keys) > 1 or horizon.topics:
        state.horizon.CopyFrom(horizon.encode())
    return horizon


def _advance_pruned(state: HistoryState, horizon: Horizon, dropped: Horizon, compact_revision: int) -> None:
    """Advance `state.pruned`, which is stored only if it differs from the horizon."""
    pruned = Horizon.decode(state.pruned).raised(dropped).raised(horizon)
    state.ClearField("pruned")
    if pruned != horizon:
        # The rows since the last compaction must stay, even those of dropped messages.
        state.pruned.CopyFrom(pruned.capped(compact_revision).encode())


def _record_erasure(group: WriteGroup, erasure: Erasure, user: str) -> AppliedResult:
    """Store the record of an erasure. The result's body is that encoded Erasure."""
    last_number = group.get_cluster_row(schema.ERASURES) or b""  # a missing row counts as 0
    number = int.from_bytes(last_number, "big") + 1
    revision = group.current_revision
    if erasure.revision > 0:  # 0 asks for the current revision
        revision = min(erasure.revision, revision)

    row = Erasure(
        number=number, key=erasure.key, range_end=erasure.range_end, revision=revision, user=user, time=erasure.time
    ).SerializeToString()
    group.put_cluster_row(schema.ERASURE + schema.pack_u64(number), row)
    group.put_cluster_row(schema.ERASURES, schema.pack_u64(number))
    group.count_for_quota(len(row))
    return AppliedResult(group.current_revision, row)
