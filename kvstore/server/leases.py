"""Connects the lessor of one member to the clock, the log and the leader.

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
"""

import asyncio
from collections.abc import Callable
from functools import partial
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
NOT_PROPOSED: Final = frozenset({TOO_MANY_REQUESTS, STOPPED})

# A callback that gets each lease's TTL (0 if the lease does not exist), or an error
Renewed = Callable[[list[int] | KvError], None]


def ttl_min(config: ServerConfig) -> int:
    """Return the minimum TTL in seconds, to which shorter TTLs are raised. As in etcd, it must outlast an election."""
    ticks = 3 * (config.election_timeout // config.heartbeat_interval) // 2
    return -(-ticks * config.heartbeat_interval // 1000)


def _ttls(answer: bytes, count: int) -> list[int]:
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

    __slots__ = ("done", "forwarded", "ids", "left", "since", "ttls")

    def __init__(self, ids: list[int], done: Renewed, since: float, forwarded: bool) -> None:
        self.ids = ids
        self.done = done
        self.since = since
        # True if a follower forwarded this keep-alive. Retries are then left to that follower.
        self.forwarded = forwarded
        self.ttls = [0] * len(ids)
        self.left = 0  # how many leases have no outcome yet

    def settle(self, position: int, outcome: int | KvError) -> None:
        """Record the outcome for one lease. The first error fails the whole keep-alive."""
        if self.left <= 0:
            return
        if isinstance(outcome, KvError):
            self.left = 0
            self.done(outcome)
            return
        self.ttls[position] = outcome
        self.left -= 1
        if not self.left:
            self.done(self.ttls)


@final
class Leases:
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
        self._asked: list[_KeepAlive] = []
        self._asked_ids = 0
        self._renewing: list[_KeepAlive] = []  # the keep-alives of the round in progress
        self._wakeup = asyncio.Event()
        self._linger = BatchLinger(asyncio.get_running_loop().call_later, self._wakeup.set)
        self._leads = asyncio.Event()
        self._proposing: set[Op] = set()  # the kinds of proposals in flight
        # While the lessor's table is loading, the ids of the leases that have changed since the load began.
        self._loading: set[int] | None = None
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
        self.lessor.clear()
        changed = self._loading = set()
        with view:
            async for rows in read_leases(view):
                self.lessor.load([row for row in rows if row[0] not in changed])
        self._loading = None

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
        if self._loading is not None:
            self._loading.update(change.lease for change in changes)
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
        elif self._asked_ids + len(ids) > KEEP_ALIVES_MAX:
            done(TOO_MANY_REQUESTS)
        else:
            self._asked_ids += len(ids)
            self._asked.append(_KeepAlive(ids, done, self._replica.now(), forwarded))
            if not self._linger.should_wait(self._asked_ids):
                self._wakeup.set()

    async def run_keep_alives(self) -> None:
        while True:
            self._renewing = []
            await self._wakeup.wait()
            self._wakeup.clear()
            count = self._asked_ids
            if not count or self._linger.should_wait(count):
                continue
            asked = self._asked
            self._asked = []
            self._asked_ids = 0
            self._renewing = asked
            try:
                if self.lessor.term:
                    await fail_async("leaseBeforeRenew")
                    await self._confirm_table()
                    await self._renew(asked)
                else:
                    await self._forward(asked)
            except KvError as error:
                failure = error.with_traceback(None)
            else:
                self._linger.answered(count, self._asked_ids)
                continue
            await self._retry(asked, failure)

    async def _renew(self, asked: list[_KeepAlive]) -> None:
        """Wait for a ReadIndex round that starts after these keep-alives arrived, then renew their leases."""
        if not self.lessor.term:
            raise LEADER_CHANGED.fresh()
        steps = 0
        now = self._replica.now()
        checkpointed: list[tuple[_KeepAlive, int]] = []
        for one in asked:
            # Check in every iteration, because this member may have lost the leadership during the sleep below.
            if not self.lessor.term:
                one.done(LEADER_CHANGED)
                continue
            one.left = len(one.ids)
            for position, id_ in enumerate(one.ids):
                ttl = self.lessor.renew(id_, now)
                if ttl == REVOKING:
                    self.lessor.when_revoked(id_, partial(one.settle, position))
                elif ttl == CHECKPOINTED:
                    checkpointed.append((one, position))
                else:
                    one.settle(position, ttl)
            steps += len(one.ids)
            if steps >= RENEWALS_MAX:
                await asyncio.sleep(0)
                steps = 0
                now = self._replica.now()
        if checkpointed:
            self._clear_checkpoints(checkpointed)

    def _clear_checkpoints(self, waiting: list[tuple[_KeepAlive, int]]) -> None:
        """Propose clearing the checkpoints of these leases, so that a new leader gives them their full TTL."""
        checkpoints = [LeaseCheckpoint(ID=id_) for id_ in {one.ids[position]: None for one, position in waiting}]

        def done(result: Result) -> None:
            for one, position in waiting:
                outcome: int | KvError = result if isinstance(result, KvError) else LEADER_CHANGED
                if not isinstance(result, KvError) and self.lessor.term:
                    ttl = self.lessor.renew(one.ids[position], self._replica.now())
                    outcome = ttl if ttl >= 0 else LEADER_CHANGED
                one.settle(position, outcome)

        raw = LeaseCheckpoints(checkpoints=checkpoints, term=self.lessor.term).SerializeToString()
        self._replica.propose([Proposal(Op.LEASE_CHECKPOINT, raw, done)])

    async def _forward(self, asked: list[_KeepAlive]) -> None:
        own = [one for one in asked if not one.forwarded]
        for one in asked:
            if one.forwarded:
                one.done(NOT_LEADER)
        if not own:
            return
        request = KeepAliveLeasesRequest(ids=[id_ for one in own for id_ in one.ids])
        try:
            answer = await self._calls.call(KEEP_ALIVE_LEASES, request.SerializeToString(), self._call_timeout)
            ttls = _ttls(answer, len(request.ids))
        except KvError as error:
            asked[:] = own
            raise (NO_LEADER if error == TIMEOUT else error).fresh() from None
        at = 0
        for one in own:
            one.done(ttls[at : at + len(one.ids)])
            at += len(one.ids)

    async def _retry(self, asked: list[_KeepAlive], error: KvError) -> None:
        """Queue the keep-alives again. Fail those that were forwarded, have timed out, or got a permanent error."""
        now = self._replica.now()
        self.lessor.postpone(now)
        kept = []
        for one in asked:
            if one.forwarded or error not in TRANSIENT:
                one.done(error)
            elif now - one.since >= self._timeout:
                one.done(TIMEOUT)
            else:
                kept.append(one)
        if kept:
            await asyncio.sleep(RETRY_SECONDS)
            self._asked = kept + self._asked
            self._asked_ids += sum(len(one.ids) for one in kept)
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

    async def _answer_time_to_live(self, request: bytes) -> bytes:
        """Serve the RPC TimeToLive on the leader."""
        wanted = LeaseTimeToLiveRequest.FromString(request)
        await self._confirm_table()
        if not self.lessor.term:
            raise LEADER_CHANGED.fresh()
        found = self.lessor.time_to_live(wanted.ID, self._replica.now())
        if found is None:
            return LeaseTimeToLiveResponse(ID=wanted.ID, TTL=NO_LEASE).SerializeToString()
        keys = []
        if wanted.keys:
            with self._replica.store.view() as view:
                keys = await keys_of(view, wanted.ID)
        ttl, granted = found
        return LeaseTimeToLiveResponse(ID=wanted.ID, TTL=ttl, grantedTTL=granted, keys=keys).SerializeToString()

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
        """Return the leases whose keep-alives are waiting here. That this member is slow must not make them expire."""
        return {id_ for keep_alive in self._renewing + self._asked for id_ in keep_alive.ids}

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
            self._propose(Op.LEASE_CHECKPOINT, raw, [])

    def _propose(self, op: Op, raw: bytes, ids: list[int]) -> None:
        self._proposing.add(op)
        term = self.lessor.term

        def done(result: Result) -> None:
            self._proposing.discard(op)
            if isinstance(result, KvError) and self.lessor.term == term:
                self.lessor.not_revoked(ids, result, result not in NOT_PROPOSED, self._replica.now())

        self._replica.propose([Proposal(op, raw, done)])

    def stop(self) -> None:
        """Fail all keep-alives that still wait."""
        self._stopped = True
        asked = self._asked
        self._asked = []
        for one in asked:
            one.done(STOPPED)
        self.lessor.demote()
        if self._reload is not None:
            self._reload.cancel()
