"""Connects the lessor (a member's table of leases and their expiry) to the clock, the log and the leader.

On the leader, the lessor says which leases have expired, and which need a *checkpoint*: a record of the remaining TTL
in the log, so that a new leader does not restart the full TTL. Both are proposed like any other request, with many
leases in one proposal and one proposal of each kind in flight. A proposal carries the term, so that a deposed leader
revokes nothing (kvstore/store/state/leases.py).
"""

import asyncio
from math import ceil
from typing import Final, final

import structlog

from kvstore.common import failpoints
from kvstore.errors import LEADER_CHANGED, STOPPED, TIMEOUT, TOO_MANY_REQUESTS, KvError
from kvstore.pb.command_pb2 import LeaseCheckpoints, LeaseRevoke
from kvstore.pb.rpc_pb2 import LeaseCheckpoint, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse
from kvstore.settings.config import ServerConfig
from kvstore.store.leases.keep_alives import RETRY_SECONDS, TRANSIENT, KeepAlives
from kvstore.store.leases.lessor import Lessor
from kvstore.store.leases.loader import LeaseLoader
from kvstore.store.leases.renewals import Renewed, Renewer
from kvstore.store.leases.wheel import SLOT_SECONDS
from kvstore.store.membership.leader_calls import TIME_TO_LIVE, LeaderCalls
from kvstore.store.periodic import seconds_to_beat
from kvstore.store.replica import Replica
from kvstore.store.requests.proposal import Proposal
from kvstore.store.state.applier import Result
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc.leases import LeaseChange, keys_of

log = structlog.get_logger(__name__)

NO_LEASE: Final = -1  # the TTL that etcd returns for a lease that does not exist
# After these errors, a proposal has certainly not reached the log.
NOT_PROPOSED: Final = frozenset({TOO_MANY_REQUESTS, STOPPED})


def ttl_min(config: ServerConfig) -> int:
    """Return the minimum TTL in seconds, to which shorter TTLs are raised. As in etcd, it must outlast an election."""
    election_ticks = config.election_timeout // config.heartbeat_interval
    ttl_ticks = 3 * election_ticks // 2  # one and a half election timeouts
    ttl_ms = ttl_ticks * config.heartbeat_interval
    return ceil(ttl_ms / 1000)


@final
class Leases:
    """Renews, expires and reports the leases of one member. Call it on the event loop only."""

    def __init__(self, replica: Replica, calls: LeaderCalls) -> None:
        self._replica = replica
        self._calls = calls
        self._timeout = replica.config.request_timeout
        self.expired = 0  # how many expired leases this member has found
        self._applied_term = 0  # the term of the last applied entry
        self.lessor = Lessor(replica.config.election_timeout / 1000, replica.config.lease_checkpoint)
        self.ttl_min = ttl_min(replica.config)
        self._loader = LeaseLoader(replica, self.lessor)
        self._keep_alives = KeepAlives(replica, calls, self.lessor, Renewer(replica, self.lessor, self._loader))
        self._leads = asyncio.Event()  # lets `run_time` sleep while this member is a follower
        self._proposing: set[Op] = set()  # the kinds of proposals in flight
        calls.methods[TIME_TO_LIVE] = self._serve_time_to_live

    def stop(self) -> None:
        self._keep_alives.stop()
        self.lessor.demote()
        self._loader.cancel_reload()

    # The lessor's table of leases

    async def load(self) -> None:
        """Read all leases from the store. Call it before the first entry is applied."""
        await self._loader.load(self._replica.store.view())

    async def loaded(self) -> None:
        """Wait until the lessor's table of leases is completely loaded."""
        await self._loader.wait_until_loaded()

    def applied(self) -> None:
        self._applied_term = self._replica.store.applied_term

    def changed(self, changes: list[LeaseChange]) -> None:
        """Pass applied lease changes on to the lessor."""
        self._loader.note_changes(changes)
        self.lessor.changed(changes, self._replica.now(), self._applied_term)

    # Leadership

    def role_changed(self, leads: bool, term: int) -> None:
        if not leads:
            if self.lessor.is_leader:
                self.lessor.demote()
            self._leads.clear()
        elif self.lessor.term != term:
            self.lessor.promote(term, self._replica.now())
            self._leads.set()

    # Keep-alives

    def keep_alive(self, ids: list[int], done: Renewed) -> None:
        """Queue a renewal. `done` is called once, on the loop, with the TTLs in the order of `ids` or with an error."""
        self._keep_alives.add(ids, done)

    async def run_keep_alives(self) -> None:
        await self._keep_alives.run()

    # Time to live

    async def time_to_live(self, request: bytes) -> bytes:
        """Query the leader, and return its encoded LeaseTimeToLiveResponse without its header. Raises KvError."""
        deadline = self._replica.now() + self._timeout
        attempt_timeout = self._timeout / 2  # leaves time to try the next leader, if this one does not respond
        while True:
            try:
                return await self._calls.call(TIME_TO_LIVE, request, attempt_timeout)
            except KvError as error:
                if error not in TRANSIENT and error != TIMEOUT:
                    raise
                if self._replica.now() + RETRY_SECONDS >= deadline:
                    raise TIMEOUT.fresh() from None
            await asyncio.sleep(RETRY_SECONDS)

    async def _serve_time_to_live(self, raw: bytes) -> bytes:
        """Serve the RPC TimeToLive on the leader."""
        request = LeaseTimeToLiveRequest.FromString(raw)
        await self._loader.wait_until_current()
        if not self.lessor.is_leader:
            raise LEADER_CHANGED.fresh()

        times = self.lessor.time_to_live(request.ID, self._replica.now())
        if times is None:
            return LeaseTimeToLiveResponse(ID=request.ID, TTL=NO_LEASE).SerializeToString()
        keys = []
        if request.keys:
            with self._replica.store.view() as view:
                keys = await keys_of(view, request.ID)
        ttl, granted = times
        return LeaseTimeToLiveResponse(ID=request.ID, TTL=ttl, grantedTTL=granted, keys=keys).SerializeToString()

    # Expiry

    async def run_time(self) -> None:
        """While this member leads, propose the revocations and checkpoints that are due."""
        while True:
            await self._leads.wait()
            due = self.lessor.tick(
                self._replica.now(),
                revoke=Op.LEASE_REVOKE not in self._proposing,
                checkpoint=Op.LEASE_CHECKPOINT not in self._proposing,
                spared=self._keep_alives.waiting_leases,  # they must not expire because this member is slow
            )
            if due.revokes:
                self._propose_revocation(due.revokes)
            if due.checkpoints:
                self._propose_checkpoints(due.checkpoints)
            await asyncio.sleep(0 if due.more else seconds_to_beat(SLOT_SECONDS))

    def _propose_revocation(self, ids: list[int]) -> None:
        term = self.lessor.term

        def done(result: Result) -> None:
            self._proposing.discard(Op.LEASE_REVOKE)
            if isinstance(result, KvError) and self.lessor.term == term:
                may_still_commit = result not in NOT_PROPOSED
                self.lessor.revocation_failed(ids, result, may_still_commit, self._replica.now())

        raw = LeaseRevoke(ids=ids, term=term).SerializeToString()
        failpoints.fail("leaseBeforeRevoke")
        self._proposing.add(Op.LEASE_REVOKE)
        self._replica.propose([Proposal(Op.LEASE_REVOKE, raw, done)])
        self.expired += len(ids)
        log.info("revoking expired leases", leases=len(ids))

    def _propose_checkpoints(self, remaining_ttls: list[tuple[int, int]]) -> None:
        def done(result: Result) -> None:
            self._proposing.discard(Op.LEASE_CHECKPOINT)  # after a failure, the checkpoints become due again

        checkpoints = [LeaseCheckpoint(ID=id_, remaining_TTL=left) for id_, left in remaining_ttls]
        raw = LeaseCheckpoints(checkpoints=checkpoints, term=self.lessor.term).SerializeToString()
        self._proposing.add(Op.LEASE_CHECKPOINT)
        self._replica.propose([Proposal(Op.LEASE_CHECKPOINT, raw, done)])
