"""Gives a cluster that `kvstore-etcd` has just bootstrapped the retention policy that etcd's users expect."""

import asyncio
from typing import Final

from kvstore.auth.table import MEMBER
from kvstore.errors import KvError
from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.pb.history_pb2 import HistoryBudget
from kvstore.store.replica import Replica
from kvstore.store.state.command import Op
from kvstore.store.state.history_retention import policy_digest

RETRY_SECONDS: Final = 0.5


async def record_no_history(replica: Replica) -> None:
    """Return once the cluster has a policy. That is a history size of 0, unless an operator has come first."""
    nothing = HistoryBudget(bytes=0)
    command = HistoryCommand(budget=nothing, expected_digest=policy_digest(nothing)).SerializeToString()
    while not replica.store.history.HasField("budget"):
        try:
            await replica.propose_one(Op.HISTORY, command, MEMBER.user, MEMBER.revision)
        except KvError:
            await asyncio.sleep(RETRY_SECONDS)
        else:
            return
