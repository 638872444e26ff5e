"""Renews the leases of keep-alives on the leader.

Keep-alives are not logged. Instead the leader runs a read round (ReadIndex) that begins after they arrived. The round
proves that a quorum still followed this leader, so no successor can have revoked the leases that it renews, and a
leader that is elected later gives every lease its full TTL again.

A *prompt* renewal needs nothing else, so it does not wait for apply. It leaves out a lease that is being granted or
revoked, and one with a *checkpoint*, which is a logged remaining TTL that a later leader would use instead of the full
TTL. These leases have to wait for the log.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, final

from kvstore.common import failpoints
from kvstore.errors import LEADER_CHANGED, STOPPED, TIMEOUT, KvError
from kvstore.pb.command_pb2 import LeaseCheckpoints
from kvstore.pb.rpc_pb2 import LeaseCheckpoint
from kvstore.store.leases.lessor import CHECKPOINTED, REVOKING, Lessor
from kvstore.store.leases.loader import LeaseLoader
from kvstore.store.leases.lookahead import LeaseLookahead
from kvstore.store.replica import Replica
from kvstore.store.requests.proposal import Proposal
from kvstore.store.state.applier import Result
from kvstore.store.state.command import Op
from raft.errors import Stopped

RENEWALS_MAX: Final = 4000  # maximum renewals per event loop iteration (about 2 ms of work)
NEEDS_LOG: Final = -1  # what a prompt renewal gives instead of a TTL if the lease has to wait for the log

# A callback that gets each lease's TTL (0 if the lease does not exist), or an error
Renewed = Callable[[list[int] | KvError], None]


@final
class KeepAlive:
    """The leases that one caller wants to keep alive."""

    __slots__ = ("done", "forwarded", "ids", "since", "ttls", "unsettled")

    def __init__(self, ids: list[int], done: Renewed, since: float, forwarded: bool) -> None:
        self.ids = ids
        self.done = done
        self.since = since  # the monotonic time of arrival
        # True if a follower forwarded this keep-alive. Retries are then left to that follower.
        self.forwarded = forwarded
        self.ttls = [0] * len(ids)
        self.unsettled = 0  # how many leases have no outcome yet

    def settle(self, position: int, outcome: int | KvError) -> None:
        """Record the outcome for one lease. The first error fails the whole keep-alive."""
        if self.unsettled <= 0:
            return
        if isinstance(outcome, KvError):
            self.unsettled = 0
            self.done(outcome)
            return
        self.ttls[position] = outcome
        self.unsettled -= 1
        if not self.unsettled:
            self.done(self.ttls)


class _Checkpointed(NamedTuple):
    """A lease whose renewal waits until its checkpoint is cleared."""

    id: int
    keep_alive: KeepAlive
    position: int  # in `keep_alive.ids`


@final
class Renewer:
    def __init__(self, replica: Replica, lessor: Lessor, loader: LeaseLoader) -> None:
        self._replica = replica
        self._lessor = lessor
        self._loader = loader
        self._lookahead = LeaseLookahead(replica, lessor)

    async def renew(self, batch: list[KeepAlive], is_prompt: bool) -> None:
        """Renew the leases of these keep-alives. Raises KvError, and renews none, if the leadership is in doubt."""
        await failpoints.fail_async("leaseBeforeRenew")
        if is_prompt:
            await self._look_ahead()
        else:
            await self._loader.wait_until_current()  # runs the read round
        if not self._lessor.is_leader:
            raise LEADER_CHANGED.fresh()
        await self._renew_in_slices(batch, is_prompt)

    async def _look_ahead(self) -> None:
        """Run a read round, and find the leases that the unapplied entries may change. Raises KvError."""
        try:
            async with asyncio.timeout(self._replica.config.request_timeout):
                committed = await self._replica.node.read_index()
                await self._lookahead.read_until(committed)
        except TimeoutError:
            raise TIMEOUT.fresh() from None
        except Stopped:
            raise STOPPED.fresh() from None
        await self._loader.wait_until_loaded()

    async def _renew_in_slices(self, batch: list[KeepAlive], is_prompt: bool) -> None:
        renewals = 0
        now = self._replica.now()
        checkpointed: list[_Checkpointed] = []
        for keep_alive in batch:
            # Check in every iteration, because this member may have lost the leadership during the sleep below.
            if not self._lessor.is_leader:
                keep_alive.done(LEADER_CHANGED)
                continue

            if is_prompt:
                keep_alive.done([self._renew_promptly(id_, now) for id_ in keep_alive.ids])
            else:
                self._renew_leases(keep_alive, now, checkpointed)
            renewals += len(keep_alive.ids)
            if renewals >= RENEWALS_MAX:
                await asyncio.sleep(0)
                renewals = 0
                now = self._replica.now()
        if checkpointed:
            self._clear_checkpoints(checkpointed)

    def _renew_promptly(self, id_: int, now: float) -> int:
        outcome = self._lessor.renew(id_, now)  # in any case, so that the lease does not expire before its second try
        if outcome in (REVOKING, CHECKPOINTED) or self._lookahead.may_change(id_):
            return NEEDS_LOG
        return outcome

    def _renew_leases(self, keep_alive: KeepAlive, now: float, checkpointed: list[_Checkpointed]) -> None:
        """Renew the leases of one keep-alive, and add those that have a checkpoint to `checkpointed`."""
        keep_alive.unsettled = len(keep_alive.ids)
        for position, id_ in enumerate(keep_alive.ids):
            outcome = self._lessor.renew(id_, now)
            if outcome == REVOKING:
                self._lessor.when_revoked(id_, partial(keep_alive.settle, position))
            elif outcome == CHECKPOINTED:
                checkpointed.append(_Checkpointed(id_, keep_alive, position))
            else:
                keep_alive.settle(position, outcome)

    def _clear_checkpoints(self, leases: list[_Checkpointed]) -> None:
        """Propose clearing the checkpoints of these leases, so that a new leader gives them their full TTL."""
        distinct_ids = dict.fromkeys([lease.id for lease in leases])
        checkpoints = [LeaseCheckpoint(ID=id_, remaining_TTL=0) for id_ in distinct_ids]

        def done(result: Result) -> None:
            for lease in leases:
                if isinstance(result, KvError):
                    lease.keep_alive.settle(lease.position, result)
                else:
                    lease.keep_alive.settle(lease.position, self._renew_cleared(lease.id))

        raw = LeaseCheckpoints(checkpoints=checkpoints, term=self._lessor.term).SerializeToString()
        self._replica.propose([Proposal(Op.LEASE_CHECKPOINT, raw, done)])

    def _renew_cleared(self, id_: int) -> int | KvError:
        """Renew a lease whose checkpoint has just been cleared, and return its TTL."""
        if not self._lessor.is_leader:
            return LEADER_CHANGED
        outcome = self._lessor.renew(id_, self._replica.now())
        if outcome in (REVOKING, CHECKPOINTED):  # the lease still cannot be renewed, so return a transient error
            return LEADER_CHANGED
        return outcome
