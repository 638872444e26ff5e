"""Counts the existing keys under a new prefix quota, in steps that the leader proposes (state/quota_commands.py)."""

import asyncio
from typing import Final

from kvstore.errors import KvError
from kvstore.mvcc.quotas import QuotaTable
from kvstore.pb.quota_pb2 import QuotaCommand
from kvstore.server.replica import Replica
from kvstore.state.command import Op

RETRY_SECONDS: Final = 0.25
REST_SECONDS: Final = 0.002  # the pause between two steps, which leaves time for other work


async def count_usage(replica: Replica) -> None:
    """Count the existing keys under each new quota. Runs on every member, so that a new leader continues the count."""
    table, changed = replica.store.quotas, asyncio.Event()
    table.on_change.append(changed.set)
    while True:
        changed.clear()
        while (prefix := _uncounted(table)) is not None:
            is_done = replica.leads and await _step(replica, prefix)
            await asyncio.sleep(REST_SECONDS if is_done else RETRY_SECONDS)
        await changed.wait()


def _uncounted(table: QuotaTable) -> bytes | None:
    return next((prefix for prefix, quota in table.prefixes.items() if quota.HasField("uncounted")), None)


async def _step(replica: Replica, prefix: bytes) -> bool:
    try:
        await replica.propose_one(Op.QUOTA, QuotaCommand(count=prefix).SerializeToString())
    except KvError:
        return False
    return True
