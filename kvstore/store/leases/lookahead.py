"""Finds the leases that committed entries may change, before this member has applied those entries.

A follower may apply and acknowledge a revocation while the leader is still applying earlier entries. So the leader's
table of leases is not enough to confirm a lease. The table is right for every lease that no unapplied entry names,
and reading an entry costs much less than applying it.
"""

import asyncio
from typing import Final, final

from kvstore.errors import LEADER_CHANGED
from kvstore.store.leases.lessor import Lessor
from kvstore.store.replica import Replica
from kvstore.store.state.applier import COMMAND
from kvstore.store.state.command import decode_batch_unchecked
from raft.types import Entry, Index

STEP_BYTES: Final = 1 << 20  # of the log per event loop iteration (a few milliseconds of work)
_UNCHOSEN_ID: Final = 0  # apply chooses the id of such a grant


@final
class LeaseLookahead:
    def __init__(self, replica: Replica, lessor: Lessor) -> None:
        self._replica = replica
        self._lessor = lessor
        self._read_until: Index = 0
        # By lease id, the last unapplied entry with such a request
        self._grants: dict[int, Index] = {}
        self._changes: dict[int, Index] = {}  # revocations and checkpoints

    async def read_until(self, committed: Index) -> None:
        """Read the unapplied entries up to this index. Each entry is read once. Raises KvError or Stopped."""
        node = self._replica.node
        applied = node.status().applied
        while (first := max(applied, self._read_until) + 1) <= committed:
            if not self._lessor.is_leader:  # a follower's stored log may have other entries at these indexes
                raise LEADER_CHANGED.fresh()
            log = self._replica.log
            if committed > log.last_index:  # the quorum did not include this member's disk
                await node.wait_applied(committed)
                break
            for entry in log.entries(first, committed, STEP_BYTES):
                self._read(entry)
            await asyncio.sleep(0)
            applied = node.status().applied

        self._grants = {id_: index for id_, index in self._grants.items() if index > applied}
        self._changes = {id_: index for id_, index in self._changes.items() if index > applied}

    def may_change(self, id_: int) -> bool:
        """Whether applying the entries that were read may change the outcome of renewing this lease."""
        if id_ in self._lessor:
            return id_ in self._changes
        return id_ in self._grants or _UNCHOSEN_ID in self._grants

    def _read(self, entry: Entry) -> None:
        self._read_until = entry.index
        if entry.kind != COMMAND:
            return
        for request in decode_batch_unchecked(entry.data).requests:
            op = request.WhichOneof("op")
            if op == "lease_grant":
                self._grants[request.lease_grant.ID] = entry.index
            elif op == "lease_revoke":
                for id_ in request.lease_revoke.ids:
                    self._changes[id_] = entry.index
            elif op == "lease_checkpoint":
                for checkpoint in request.lease_checkpoint.checkpoints:
                    self._changes[checkpoint.ID] = entry.index
