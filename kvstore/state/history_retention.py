"""Applies changes to the history's retention policy and to how much is pruned: the row `c history`.

An operator sets the policy (`budget` in the command). When the history exceeds it, the leader proposes to prune up to a
revision (`forget`; server/maintenance/history_retention.py). Applying that only hides the changes. Each member then
deletes them in the background (mvcc/history/pruning.py).
"""

from kvstore.mvcc import schema
from kvstore.mvcc.history.horizon import Horizon
from kvstore.mvcc.store import history_state
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.state.txn import AppliedResult


def apply_history(group: WriteGroup, command: HistoryCommand) -> AppliedResult:
    state = history_state(group.get_cluster_row(schema.HISTORY))
    if command.HasField("budget"):
        state.budget.CopyFrom(command.budget)
    else:
        # Never prune revisions that clients can still read, whatever the leader proposed.
        wanted = Horizon.decode(command.forget_by_key, command.forget).capped(group.compact_revision)
        horizon = Horizon.decode(state.horizon, state.first_revision).raised(wanted)
        state.first_revision = min(horizon.revisions)
        state.ClearField("horizon")
        if len(horizon.keys) > 1:
            state.horizon.CopyFrom(horizon.encode())
    group.put_cluster_row(schema.HISTORY, state.SerializeToString(deterministic=True))
    return AppliedResult(group.current_revision, b"")
