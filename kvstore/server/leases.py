"""Connects the lessor (a member's table of leases and their expiry) to the clock, the log and the leader.

    keep_alive(ids) --> [ list ] --> leads: one read round for all of the list, then the lessor's table
                           ^         else:  one call to the leader for all of the list
    a follower's call -----+

Keep-alives are not logged. Instead the leader runs a read round (ReadIndex) that begins after they arrived. The round
proves that a quorum still followed this leader, so no successor can have revoked the leases that it renews, and a
leader that is elected later gives every lease its full TTL again. All keep-alives that arrive during a round share the
next one.

While there is no leader, keep-alives stay queued and are retried until the request timeout, so clients do not notice a
leader change.

One task renews leases and another one expires them. Revocations and checkpoints are proposed like any other request,
with many leases in one proposal and one proposal of each kind in flight. The proposal carries the term (see
kvstore/state/leases.py).

A *checkpoint* records a lease's remaining TTL in the log, so that a new leader does not restart the full TTL.
`lessor.term` is the term in which this member leads, and 0 on a follower.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from math import ceil
from typing import Final, final

import structlog
from google.protobuf.message import DecodeError

from kvstore.common.failpoints import fail, fail_async
from kvstore.errors import (
    LEADER_CHANGED,
    NO_LEADER,
    NOT_LEADER,
    STOPPED,
    TIMEOUT,
    TIMEOUT_CONNECTION_LOST,
    TIMEOUT_LEADER_FAIL,
    TOO_MANY_REQUESTS,
    KvError,
)
from kvstore.mvcc.leases import LeaseChange, keys_of, read_leases
from kvstore.mvcc.store import ReadView
from kvstore.pb.command_pb2 import LeaseCheckpoints, LeaseRevoke
from kvstore.pb.peer_pb2 import KeepAliveLeasesRequest, KeepAliveLeasesResponse
from kvstore.pb.rpc_pb2 import LeaseCheckpoint, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse
from kvstore.rpc.server.base import UNEXPECTED
from kvstore.server.lessor import CHECKPOINTED, REVOKING, SLOT_SECONDS, Due, Lessor
from kvstore.server.members.leader_calls import KEEP_ALIVE_LEASES, TIME_TO_LIVE, LeaderCalls
from kvstore.server.replica import Replica
from kvstore.server.requests.linger import BatchLinger
from kvstore.server.requests.proposal import Answer, Proposal
from kvstore.settings.config import ServerConfig
from kvstore.state.applier import Result
from kvstore.state.command import Op

log = structlog.get_logger(__name__)

KEEP_ALIVES_MAX: Final = 200_000  # maximum number of leases waiting for a read round or a leader
RENEWALS_MAX: Final = 4000  # maximum renewals per event loop iteration (about 2 ms of work)
RETRY_SECONDS: Final = 0.05
NO_LEASE: Final = -1  # the TTL that etcd returns for a lease that does not exist
# Errors that may disappear with a new leader or after a short wait. Retrying after them is safe.
TRANSIENT: Final = frozenset({NO_LEADER, NOT_LEADER, LEADER_CHANGED, TIMEOUT_LEADER_FAIL, TIMEOUT_CONNECTION_LOST})
# After these errors, a proposal has certainly not reached the log.
NOT_PROPOSED: Final = frozenset({TOO_MANY_REQUESTS, STOPPED})

# A callback that gets each lease's TTL (0 if the lease does not exist), or an error
Renewed = Callable[[list[int] | KvError], None]


def ttl_min(config: ServerConfig) -> int:
    """Return the minimum TTL in seconds, to which shorter TTLs are raised. As in etcd, it must outlast an election."""
    ticks = 3 * (config.election_timeout // config.heartbeat_interval) // 2
    return ceil(ticks * config.heartbeat_interval / 1000)


def _decode_ttls(answer: bytes, count: int) -> list[int]:
    """Decode the TTLs in another member's response. Raises KvError unless there are exactly `count`."""
    try:
        ttls = list(KeepAliveLeasesResponse.FromString(answer).ttls)
    except DecodeError:
        ttls = []
    if len(ttls) != count:
        raise UNEXPECTED.fresh()
    return ttls


@final
class _KeepAlive:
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


@final
class Leases:
    """Renews, expires and reports the leases of one member. Call it on the event loop only."""

    def __init__(self, replica: Replica, calls: LeaderCalls) -> None:
        self._replica = replica
        self._calls = calls
        self._timeout = replica.config.request_timeout
        # The timeout of a forwarded call equals the election timeout, after which the leader may have changed.
        self._call_timeout = replica.config.election_timeout / 1000
        self.expired = 0  # how many expired leases this member has found
        self.applied_term = 0  # the term of the last applied entry
        self.lessor = Lessor(replica.config.election_timeout / 1000, replica.config.lease_checkpoint)
        self.ttl_min = ttl_min(replica.config)
        self._queue: list[_KeepAlive] = []
        self._queued_leases = 0
        self._renewing: list[_KeepAlive] = []  # the keep-alives of the round in progress
        self._wakeup = asyncio.Event()
        self._linger = BatchLinger(asyncio.get_running_loop().call_later, self._wakeup.set)
        self._leads = asyncio.Event()
        self._proposing: set[Op] = set()  # the kinds of proposals in flight
        # While the lessor's table is loading, the ids of the leases that have changed since the load began.
        self._changed_during_load: set[int] | None = None
        self._reload: asyncio.Task[None] | None = None
        self._stopped = False
        calls.methods[KEEP_ALIVE_LEASES] = self._answer_keep_alive
        calls.methods[TIME_TO_LIVE] = self._answer_time_to_live
        replica.store.on_swap.append(self._swapped)

    # The lessor's table of leases

    async def load(self) -> None:
        """Read all leases from the store. Call it before the first entry is applied."""
        await self._load(self._replica.store.view())

    def _swapped(self) -> None:
        """Reload the table after a snapshot has replaced the state."""
        if self._reload is not None:
            self._reload.cancel()
        self._reload = asyncio.get_running_loop().create_task(self._load(self._replica.store.view()))
        self._reload.add_done_callback(self._reloaded)

    def _reloaded(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._replica.fail(error)

    async def _load(self, view: ReadView) -> None:
        """Fill the lessor's table from `view`. Entries are applied meanwhile, and their changes take precedence."""
        self.lessor.clear()
        changed = self._changed_during_load = set()
        with view:
            async for rows in read_leases(view):
                self.lessor.load([(id_, row) for id_, row in rows if id_ not in changed])
        self._changed_during_load = None

    async def loaded(self) -> None:
        """Wait until the lessor's table of leases is completely loaded."""
        while self._reload is not None and not self._reload.done():
            await asyncio.wait([self._reload])

    async def _confirm_table(self) -> None:
        """Wait until the lessor has every lease that was granted before this call. Raises KvError."""
        await self._replica.linearizable()
        await self.loaded()

    def changed(self, changes: list[LeaseChange]) -> None:
        """Pass applied lease changes on to the lessor."""
        if self._changed_during_load is not None:
            self._changed_during_load.update(change.lease for change in changes)
        self.lessor.changed(changes, self._replica.now(), self.applied_term)

    # Leadership

    def role_changed(self, leads: bool, term: int) -> None:
        if not leads:
            if self.lessor.term:
                self.lessor.demote()
            self._leads.clear()
        elif self.lessor.term != term:
            self.lessor.promote(term, self._replica.now())
            self._leads.set()

    # Keep-alives

    def keep_alive(self, ids: list[int], done: Renewed, forwarded: bool = False) -> None:
        """Queue a renewal. `done` is called once, on the loop, with the TTLs in the order of `ids` or with an error."""
        if self._stopped:
            done(STOPPED)
        elif not ids:
            # Respond at once. With no leases to renew, a queued keep-alive would never complete.
            done([])
        elif self._queued_leases + len(ids) > KEEP_ALIVES_MAX:
            done(TOO_MANY_REQUESTS)
        else:
            self._queued_leases += len(ids)
            self._queue.append(_KeepAlive(ids, done, self._replica.now(), forwarded))
            if not self._linger.should_wait(self._queued_leases):
                self._wakeup.set()

    async def run_keep_alives(self) -> None:
        """Serve the queued keep-alives in batches: renew them on the leader, and forward them on a follower."""
        while True:
            self._renewing = []
            await self._wakeup.wait()
            self._wakeup.clear()
            count = self._queued_leases
            if not count or self._linger.should_wait(count):
                continue

            batch = self._queue
            self._queue = []
            self._queued_leases = 0
            self._renewing = batch
            try:
                if self.lessor.term:
                    await fail_async("leaseBeforeRenew")
                    await self._confirm_table()
                    await self._renew(batch)
                else:
                    await self._forward(batch)
            except KvError as error:
                failure = error.with_traceback(None)  # a traceback would keep its frames alive
            else:
                self._linger.answered(count, self._queued_leases)
                continue
            await self._retry(batch, failure)

    async def _renew(self, batch: list[_KeepAlive]) -> None:
        """Renew the leases of these keep-alives. A read round must have confirmed the leadership since they arrived."""
        if not self.lessor.term:
            raise LEADER_CHANGED.fresh()

        renewals = 0
        now = self._replica.now()
        checkpointed: list[tuple[_KeepAlive, int]] = []
        for keep_alive in batch:
            # Check in every iteration, because this member may have lost the leadership during the sleep below.
            if not self.lessor.term:
                keep_alive.done(LEADER_CHANGED)
                continue

            keep_alive.unsettled = len(keep_alive.ids)
            for position, id_ in enumerate(keep_alive.ids):
                ttl = self.lessor.renew(id_, now)
                if ttl == REVOKING:
                    self.lessor.when_revoked(id_, partial(keep_alive.settle, position))
                elif ttl == CHECKPOINTED:
                    checkpointed.append((keep_alive, position))
                else:
                    keep_alive.settle(position, ttl)

            renewals += len(keep_alive.ids)
            if renewals >= RENEWALS_MAX:
                await asyncio.sleep(0)
                renewals = 0
                now = self._replica.now()
        if checkpointed:
            self._clear_checkpoints(checkpointed)

    def _clear_checkpoints(self, waiting: list[tuple[_KeepAlive, int]]) -> None:
        """Propose clearing the checkpoints of these leases, so that a new leader gives them their full TTL."""
        ids = [keep_alive.ids[position] for keep_alive, position in waiting]
        checkpoints = [LeaseCheckpoint(ID=id_, remaining_TTL=0) for id_ in dict.fromkeys(ids)]

        def done(result: Result) -> None:
            for keep_alive, position in waiting:
                if isinstance(result, KvError):
                    keep_alive.settle(position, result)
                else:
                    keep_alive.settle(position, self._renew_cleared(keep_alive.ids[position]))

        raw = LeaseCheckpoints(checkpoints=checkpoints, term=self.lessor.term).SerializeToString()
        self._replica.propose([Proposal(Op.LEASE_CHECKPOINT, raw, done)])

    def _renew_cleared(self, id_: int) -> int | KvError:
        """Renew a lease whose checkpoint has just been cleared, and return its TTL."""
        if not self.lessor.term:
            return LEADER_CHANGED
        ttl = self.lessor.renew(id_, self._replica.now())
        if ttl in (REVOKING, CHECKPOINTED):  # the lease still cannot be renewed, so return a transient error
            return LEADER_CHANGED
        return ttl

    async def _forward(self, batch: list[_KeepAlive]) -> None:
        """Send our own clients' keep-alives to the leader. On a KvError, `batch` keeps only those to retry."""
        own = [keep_alive for keep_alive in batch if not keep_alive.forwarded]
        for keep_alive in batch:
            if keep_alive.forwarded:
                keep_alive.done(NOT_LEADER)
        if not own:
            return

        request = KeepAliveLeasesRequest(ids=[id_ for keep_alive in own for id_ in keep_alive.ids])
        try:
            answer = await self._calls.call(KEEP_ALIVE_LEASES, request.SerializeToString(), self._call_timeout)
            ttls = _decode_ttls(answer, len(request.ids))
        except KvError as error:
            batch[:] = own
            failure = NO_LEADER if error == TIMEOUT else error  # unlike TIMEOUT, NO_LEADER is retried
            raise failure.fresh() from None

        offset = 0
        for keep_alive in own:
            keep_alive.done(ttls[offset : offset + len(keep_alive.ids)])
            offset += len(keep_alive.ids)

    async def _retry(self, batch: list[_KeepAlive], error: KvError) -> None:
        """Queue the keep-alives again. Fail those that were forwarded, have timed out, or got a permanent error."""
        now = self._replica.now()
        self.lessor.postpone(now)  # no lease may expire because this member could not renew it
        retried = []
        for keep_alive in batch:
            if keep_alive.forwarded or error not in TRANSIENT:
                keep_alive.done(error)
            elif now - keep_alive.since >= self._timeout:
                keep_alive.done(TIMEOUT)
            else:
                retried.append(keep_alive)

        if retried:
            await asyncio.sleep(RETRY_SECONDS)
            self._queue = retried + self._queue
            self._queued_leases += sum(len(keep_alive.ids) for keep_alive in retried)
            self._wakeup.set()

    async def _answer_keep_alive(self, request: bytes) -> bytes:
        """Serve keep-alives that a follower has forwarded."""
        answer: asyncio.Future[list[int] | KvError] = asyncio.get_running_loop().create_future()
        ids = list(KeepAliveLeasesRequest.FromString(request).ids)
        self.keep_alive(ids, Answer(answer), forwarded=True)
        ttls = await answer
        if isinstance(ttls, KvError):
            raise ttls.fresh()
        return KeepAliveLeasesResponse(ttls=ttls).SerializeToString()

    # Time to live

    async def time_to_live(self, request: bytes) -> bytes:
        """Return an encoded LeaseTimeToLiveResponse without its header. Raises KvError."""
        deadline = self._replica.now() + self._timeout
        while True:
            try:
                return await self._calls.call(TIME_TO_LIVE, request, self._timeout / 2)
            except KvError as error:
                if error not in TRANSIENT and error != TIMEOUT:
                    raise
                if self._replica.now() + RETRY_SECONDS >= deadline:
                    raise TIMEOUT.fresh() from None
            await asyncio.sleep(RETRY_SECONDS)

    async def _answer_time_to_live(self, raw: bytes) -> bytes:
        """Serve the RPC TimeToLive on the leader."""
        request = LeaseTimeToLiveRequest.FromString(raw)
        await self._confirm_table()
        if not self.lessor.term:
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
                spared=self._awaiting_renewal,
            )
            self._propose_due(due)
            await asyncio.sleep(0 if due.more else SLOT_SECONDS)

    def _awaiting_renewal(self) -> set[int]:
        """Return the leases whose keep-alives are waiting here. They must not expire because this member is slow."""
        return {id_ for keep_alive in self._renewing + self._queue for id_ in keep_alive.ids}

    def _propose_due(self, due: Due) -> None:
        if due.revokes:
            revoke = LeaseRevoke(ids=due.revokes, term=self.lessor.term)
            fail("leaseBeforeRevoke")
            self._propose(Op.LEASE_REVOKE, revoke.SerializeToString(), due.revokes)
            self.expired += len(due.revokes)
            log.info("revoking expired leases", leases=len(due.revokes))
        if due.checkpoints:
            checkpoints = [LeaseCheckpoint(ID=id_, remaining_TTL=left) for id_, left in due.checkpoints]
            raw = LeaseCheckpoints(checkpoints=checkpoints, term=self.lessor.term).SerializeToString()
            self._propose(Op.LEASE_CHECKPOINT, raw, revoked_ids=[])

    def _propose(self, op: Op, raw: bytes, revoked_ids: list[int]) -> None:
        self._proposing.add(op)
        term = self.lessor.term

        def done(result: Result) -> None:
            self._proposing.discard(op)
            if isinstance(result, KvError) and self.lessor.term == term:
                may_still_commit = result not in NOT_PROPOSED
                self.lessor.not_revoked(revoked_ids, result, may_still_commit, self._replica.now())

        self._replica.propose([Proposal(op, raw, done)])

    def stop(self) -> None:
        """Fail all keep-alives that still wait."""
        self._stopped = True
        batch = self._queue
        self._queue = []
        for keep_alive in batch:
            keep_alive.done(STOPPED)
        self.lessor.demote()
        if self._reload is not None:
            self._reload.cancel()
