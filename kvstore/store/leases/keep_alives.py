"""Queues the keep-alives of leases, and serves them in batches.

The leader renews a whole batch after one read round (renewals.py). A follower forwards a whole batch in one call
to the leader, where it joins the leader's queue. All keep-alives that arrive meanwhile form the next batch.

A batch takes as long as its slowest lease, so each member has two queues. Every keep-alive passes the *prompt* queue,
which never waits for the log. If one of its leases has to wait, the keep-alive goes on to the second queue.

While there is no leader, keep-alives stay queued and are retried until the request timeout, so clients do not notice a
leader change.
"""

import asyncio
from functools import partial
from typing import Final, final

from google.protobuf.message import DecodeError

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
from kvstore.pb.peer_pb2 import KeepAliveLeasesRequest, KeepAliveLeasesResponse
from kvstore.rpc.server.base import UNEXPECTED
from kvstore.store.leases.lessor import Lessor
from kvstore.store.leases.renewals import NEEDS_LOG, KeepAlive, Renewed, Renewer
from kvstore.store.membership.leader_calls import KEEP_ALIVE_LEASES, LeaderCalls
from kvstore.store.replica import Replica
from kvstore.store.requests.linger import BatchLinger
from kvstore.store.requests.proposal import Answer

KEEP_ALIVES_MAX: Final = 200_000  # maximum number of leases waiting for a read round or a leader
RETRY_SECONDS: Final = 0.05
# Errors that may disappear with a new leader or after a short wait. Retrying after them is safe.
TRANSIENT: Final = frozenset({NO_LEADER, NOT_LEADER, LEADER_CHANGED, TIMEOUT_LEADER_FAIL, TIMEOUT_CONNECTION_LOST})


@final
class KeepAlives:
    """The two queues of one member."""

    def __init__(self, replica: Replica, calls: LeaderCalls, lessor: Lessor, renewer: Renewer) -> None:
        self._prompt = KeepAliveQueue(replica, calls, lessor, renewer, is_prompt=True)
        self._behind_log = KeepAliveQueue(replica, calls, lessor, renewer, is_prompt=False)
        calls.methods[KEEP_ALIVE_LEASES] = self._serve_forwarded

    def add(self, ids: list[int], done: Renewed) -> None:
        """Queue a renewal. `done` is called once, on the loop, with the TTLs in the order of `ids` or with an error."""
        self._prompt.add(ids, partial(self._finish_or_wait, ids, done), forwarded=False)

    def _finish_or_wait(self, ids: list[int], done: Renewed, ttls: list[int] | KvError) -> None:
        if isinstance(ttls, KvError) or NEEDS_LOG not in ttls:
            done(ttls)
        else:
            self._behind_log.add(ids, done, forwarded=False)

    def waiting_leases(self) -> set[int]:
        return self._prompt.waiting_leases() | self._behind_log.waiting_leases()

    async def run(self) -> None:
        await asyncio.gather(self._prompt.run(), self._behind_log.run())

    def stop(self) -> None:
        self._prompt.stop()
        self._behind_log.stop()

    async def _serve_forwarded(self, raw: bytes) -> bytes:
        """Serve keep-alives that a follower has forwarded."""
        answer: asyncio.Future[list[int] | KvError] = asyncio.get_running_loop().create_future()
        request = KeepAliveLeasesRequest.FromString(raw)
        queue = self._prompt if request.is_prompt else self._behind_log
        queue.add(list(request.ids), Answer(answer), forwarded=True)
        ttls = await answer
        if isinstance(ttls, KvError):
            raise ttls.fresh()
        return KeepAliveLeasesResponse(ttls=ttls).SerializeToString()


@final
class KeepAliveQueue:
    def __init__(self, replica: Replica, calls: LeaderCalls, lessor: Lessor, renewer: Renewer, is_prompt: bool) -> None:
        self._is_prompt = is_prompt
        self._replica = replica
        self._calls = calls
        self._lessor = lessor
        self._renewer = renewer
        self._timeout = replica.config.request_timeout
        self._queue: list[KeepAlive] = []
        self._queued_leases = 0
        self._current_batch: list[KeepAlive] = []  # the keep-alives that are being served
        self._wakeup = asyncio.Event()
        # Delays a batch briefly while more keep-alives are expected, so that they share its read round.
        self._linger = BatchLinger(asyncio.get_running_loop().call_later, self._wakeup.set)
        self._stopped = False

    def add(self, ids: list[int], done: Renewed, forwarded: bool) -> None:
        if self._stopped:
            done(STOPPED)
        elif not ids:
            # Respond at once. With no leases to renew, a queued keep-alive would never complete.
            done([])
        elif self._queued_leases + len(ids) > KEEP_ALIVES_MAX:
            done(TOO_MANY_REQUESTS)
        else:
            self._queued_leases += len(ids)
            self._queue.append(KeepAlive(ids, done, self._replica.now(), forwarded))
            if not self._linger.should_wait(self._queued_leases):
                self._wakeup.set()

    def waiting_leases(self) -> set[int]:
        """Return the leases whose keep-alives are queued or being served."""
        return {id_ for keep_alive in self._current_batch + self._queue for id_ in keep_alive.ids}

    async def run(self) -> None:
        """Serve the queued keep-alives in batches: renew them on the leader, and forward them on a follower."""
        while True:
            self._current_batch = []
            await self._wakeup.wait()
            self._wakeup.clear()
            if self._queued_leases and not self._linger.should_wait(self._queued_leases):
                await self._serve_batch()

    def stop(self) -> None:
        """Fail all keep-alives that still wait."""
        self._stopped = True
        batch = self._queue
        self._queue = []
        for keep_alive in batch:
            keep_alive.done(STOPPED)

    async def _serve_batch(self) -> None:
        batch = self._queue
        lease_count = self._queued_leases
        self._queue = []
        self._queued_leases = 0

        is_leader = self._lessor.is_leader
        if not is_leader:
            batch = _refuse_forwarded(batch)
        self._current_batch = batch

        try:
            if is_leader:
                await self._renewer.renew(batch, self._is_prompt)
            else:
                await self._forward(batch)
        except KvError as error:
            failure = error.with_traceback(None)  # a traceback would keep its frames alive during the retry's pause
        else:
            self._linger.answered(lease_count, self._queued_leases)
            return
        await self._retry(batch, failure)

    async def _retry(self, batch: list[KeepAlive], error: KvError) -> None:
        """Queue the keep-alives again. Fail those that were forwarded, have timed out, or got a permanent error."""
        now = self._replica.now()
        self._lessor.postpone(now)  # no lease may expire because this member could not renew it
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

    # From a follower to the leader

    async def _forward(self, batch: list[KeepAlive]) -> None:
        """Have the leader renew these keep-alives. Raises KvError."""
        if not batch:
            return

        ids = [id_ for keep_alive in batch for id_ in keep_alive.ids]
        request = KeepAliveLeasesRequest(ids=ids, is_prompt=self._is_prompt)
        response = await self._call_leader(request.SerializeToString())
        ttls = _decode_ttls(response, len(request.ids))

        offset = 0
        for keep_alive in batch:
            keep_alive.done(ttls[offset : offset + len(keep_alive.ids)])
            offset += len(keep_alive.ids)

    async def _call_leader(self, request: bytes) -> bytes:
        """Wait for the leader's response for as long as it leads. A retry would not make a busy leader faster."""
        leader = self._replica.leader_id
        call = asyncio.ensure_future(self._calls.call(KEEP_ALIVE_LEASES, request, self._timeout))
        try:
            while self._replica.leader_id == leader:
                await asyncio.wait([call], timeout=RETRY_SECONDS)
                if call.done():
                    return call.result()
        finally:
            call.cancel()
        raise LEADER_CHANGED.fresh()


def _refuse_forwarded(batch: list[KeepAlive]) -> list[KeepAlive]:
    """Fail the keep-alives of members that mistook this one for the leader, and return the other keep-alives."""
    for keep_alive in batch:
        if keep_alive.forwarded:
            keep_alive.done(NOT_LEADER)
    return [keep_alive for keep_alive in batch if not keep_alive.forwarded]


def _decode_ttls(answer: bytes, count: int) -> list[int]:
    """Decode the TTLs in another member's response. Raises KvError unless there are exactly `count`."""
    try:
        ttls = list(KeepAliveLeasesResponse.FromString(answer).ttls)
    except DecodeError:
        ttls = []
    if len(ttls) != count:
        raise UNEXPECTED.fresh()
    return ttls
