"""What history keeps: the row `c history`, which the log changes.

    an operator:  budget  --> the row
    the leader:   forget F, when what is kept exceeds the budget (server/maintenance/history_retention.py) --> the row

Forgetting only hides. Each member then removes the changes by itself (mvcc/history/pruning.py).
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
        # What clients can read by its revision stays, whatever the leader had thought.
        wanted = Horizon.decode(command.forget_by_key, command.forget).capped(group.compact_revision)
        horizon = Horizon.decode(state.horizon, state.first_revision).raised(wanted)
        state.first_revision = min(horizon.revisions)
        state.ClearField("horizon")
        if len(horizon.keys) > 1:
            state.horizon.CopyFrom(horizon.encode())
    group.put_cluster_row(schema.HISTORY, state.SerializeToString(deterministic=True))
    return AppliedResult(group.current_revision, b"")
