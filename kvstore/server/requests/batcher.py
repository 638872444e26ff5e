"""The batcher puts requests into log entries and returns the results of applied entries to the callers.

Requests queue here while the previous entry is in flight. When that entry has been applied, or at once if the round
trip is long (raft/round_trip.py), the node takes all queued requests as one entry: those of our own clients and those
that followers have forwarded. So batches grow with the load, and neither a single request nor a full entry waits.

                 add()                    take(leading)                            results()
    client  ---------------> [ queue ] -----------------> one entry --- raft ---> apply ---> Proposal.done
    follower  receive() ---> [ forwarded ] ------^   take(not leading): one Forward to the leader

A request is applied at most once (Raft thesis 6.3), because (member, boot, sequence) identifies it, and apply skips a
request that it has seen. A leader that hands over drops the requests on their way to it, so a follower sends its recent
requests again in a new term. Any other lost request gets a timeout at its deadline, or "leader changed" once an entry
of a newer term has been applied. Both errors mean that the outcome is unknown. A client's own repeat is a new request,
which apply recognises by its idempotency key.

The number and size of queued requests are limited. A request that is refused here has certainly not been proposed. The
batcher does no I/O: it receives the time as an argument and responds through callbacks.
"""

from collections import deque
from collections.abc import Callable
from typing import Final, final

import structlog

from kvstore.common.failpoints import fail
from kvstore.common.histogram import REQUESTS, Histogram
from kvstore.errors import LEADER_CHANGED, REQUEST_TOO_LARGE, STOPPED, TIMEOUT, TOO_MANY_REQUESTS, Code, KvError
from kvstore.server.requests.linger import BatchLinger
from kvstore.server.requests.proposal import Proposal
from kvstore.state.applier import Result
from kvstore.state.command import CommandError, Op, decode_batch, encode_batch, encode_head, encode_tail, is_readable
from raft.errors import RaftError
from raft.proposals import ProposalSource
from raft.round_trip import in_flight_max
from raft.types import NodeId, Term

log = structlog.get_logger(__name__)

ENTRY_BYTES_MAX: Final = 512 * 1024  # maximum size of a log entry; members append and apply whole entries
# While one entry is in flight, a second is proposed as soon as this many bytes are queued. A third or later entry is
# proposed early only if it reaches ENTRY_BYTES_MAX or ENTRY_REQUESTS_MAX.
FULL_BYTES: Final = 128 * 1024
ENTRY_REQUESTS_MAX: Final = 1_000  # maximum requests per entry; applying this many blocks for 3 ms
WAITING_REQUESTS_MAX: Final = 10_000  # maximum number of pending requests from this member's clients
WAITING_BYTES_MAX: Final = 64 * 1024 * 1024  # maximum queued bytes, counted separately for own and forwarded requests
FORWARDED_REQUESTS_MAX: Final = 20_000  # maximum number of forwarded requests in the queue
# Allowance on top of the request size limit, so that adding an idempotency tag never makes a request too large.
IDEMPOTENCY_TAG_BYTES_MAX: Final = 150
NOT_TAKEN: Final = -1  # in place of a term: the node has not taken the request yet
NO_TIME: Final = 0  # the time of a batch that is not a log entry
DEADLINE_CHECK_SECONDS: Final = 0.25  # the interval at which deadlines are checked
# An older request is not sent to a new leader. Its caller may have gone on at another member, and would be surprised.
RESEND_SECONDS: Final = 2.0
TOO_DEEP: Final = KvError(
    Code.INVALID_ARGUMENT, "kvstore: the request is nested too deeply; up to 48 levels of txns are supported"
)


@final
class _Arrival:
    """The data that all requests of one `add` call share."""

    __slots__ = ("histogram_time", "op", "time")

    def __init__(self, op: Op, time: float) -> None:
        self.op = op
        self.time = time  # the arrival time by the member's clock, for the deadline
        self.histogram_time = Histogram.now()  # the arrival time by the histograms' clock


@final
class _PendingRequest:
    """A request from its arrival until its response."""

    __slots__ = ("arrival", "data", "done", "sequence", "term")

    def __init__(self, sequence: int, data: bytes, done: Callable[[Result], None], arrival: _Arrival) -> None:
        self.sequence = sequence
        self.data = data  # encoded Request
        self.done = done
        self.arrival = arrival
        self.term = NOT_TAKEN  # the term in which the Raft node took the request


@final
class Batcher(ProposalSource):
    """The queue of one member. Call it on the event loop only."""

    def __init__(
        self,
        member_id: int,
        boot: int,
        *,
        request_bytes_max: int,
        timeout: float,
        now: Callable[[], float],
        term: Callable[[], Term],
        unapplied: Callable[[], int],
        stamp: Callable[[], int],
        knows_time: Callable[[], bool],
        timeout_error: Callable[[float], KvError],
        linger: BatchLinger,
        round_trip: Callable[[], float],
    ) -> None:
        """The callbacks give the batcher the current state of its member.

        unapplied: how many entries of the log have not been applied yet.
        stamp: the time of the next entry.
        knows_time: whether `stamp` can be called yet; until then a leader makes no entry.
        timeout_error: the error for a caller that has waited since the given time.
        round_trip: in seconds; it decides how many entries may be in flight.
        """
        self._boot = boot
        self._request_prefix = encode_head(member_id, boot)  # the encoded fields that all our requests share
        self._request_bytes_max = request_bytes_max
        self._timeout = timeout
        self._now = now
        self._term = term
        self._unapplied = unapplied
        self._stamp = stamp
        self._knows_time = knows_time
        self._timeout_error = timeout_error
        self._linger = linger
        self._round_trip = round_trip

        self.sequence = 0  # the sequence number of the newest request
        self._pending: dict[int, _PendingRequest] = {}  # all requests without a response, by sequence, oldest first
        # The requests of our own clients that the node has not taken yet. Some of them may have timed out.
        self._own_queue: deque[_PendingRequest] = deque()
        self._own_bytes = 0
        self._forwarded: deque[bytes] = deque()  # encoded Requests
        self._forwarded_bytes = 0

        self._taken_own: list[_PendingRequest] = []  # the requests that the last `take` returned
        self._taken_forwarded: list[bytes] = []
        self._is_lingering = False  # whether the last `take` held the requests back to wait for more
        self._leading = False  # whether this member was the leader at the last `take`
        self._applied_term = 0
        self._forward_term: Term | None = None  # the term of our last Forward, until a new term has begun
        self._stopped = False
        self.failed = 0  # how many accepted requests have ended without a result

        # Set in a new cluster until its first request is applied (first_level.py). The callback returns an encoded
        # FeatureLevel to prepend to the leader's entry, b"" to prepend nothing, or None to delay the entry.
        self.first_request: Callable[[], bytes | None] | None = None
        # Set after a restart. Nothing is proposed until this callback has returned True once (data/rollback.py).
        self.may_begin: Callable[[], bool] | None = None

    @property
    def waiting(self) -> int:
        """How many requests of our own clients have no response yet."""
        return len(self._pending)

    def add(self, proposals: list[Proposal], now: float) -> bool:
        """Queue requests of one kind, and return whether to wake the node. A refused request fails at once."""
        if not proposals:
            return False
        arrival = _Arrival(proposals[0].op, now)
        for proposal in proposals:
            error = self._refusal()
            if error is not None:
                proposal.done(error)
                continue

            sequence = self.sequence + 1
            data = encode_tail(
                self._request_prefix,
                proposal.op,
                proposal.raw,
                sequence,
                proposal.user,
                proposal.auth_revision,
                proposal.request_id,
                proposal.idempotency_tag,
            )
            size = len(data)
            if proposal.idempotency_tag:
                size -= len(proposal.idempotency_tag) + 2  # the 2 bytes are protobuf's field number and length
            if size > self._request_bytes_max:
                proposal.done(REQUEST_TOO_LARGE)
                continue

            self.sequence = sequence
            pending = _PendingRequest(sequence, data, proposal.done, arrival)
            self._pending[sequence] = pending
            self._own_queue.append(pending)
            self._own_bytes += len(data)
        return not self._is_lingering or self._is_full(FULL_BYTES) or self._linger.is_filled(self._queued_count)

    def _is_full(self, bytes_max: int) -> bool:
        """Whether the queued requests fill an entry."""
        return self._own_bytes + self._forwarded_bytes >= bytes_max or self._queued_count >= ENTRY_REQUESTS_MAX

    @property
    def _queued_count(self) -> int:
        return len(self._own_queue) + len(self._forwarded)

    def _should_wait(self, leading: bool) -> bool:
        """Whether the next entry should wait for more requests.

        It waits if the leader has too many entries in flight, or if more requests are expected soon (linger.py).
        """
        if leading and self._unapplied() >= in_flight_max(self._round_trip()):
            return True
        return self._linger.should_wait(self._queued_count)

    def _refusal(self) -> KvError | None:
        if self._stopped:
            return STOPPED
        if len(self._pending) >= WAITING_REQUESTS_MAX or self._own_bytes >= WAITING_BYTES_MAX:
            return TOO_MANY_REQUESTS
        return None

    # Called by the node

    def take(self, bytes_max: int, leading: bool) -> list[bytes]:
        """Return the leader's next entry or a follower's next Forward as a list of one item, or [] if none is due."""
        self._leading = leading
        if self.may_begin is not None:
            if not self.may_begin():
                return []
            self.may_begin = None
        if self._forward_term is not None and self._forward_term != self._term():
            self._resend_recent()

        batches = self._next_batch(bytes_max, leading)
        # Refuse requests that are nested too deeply. Protobuf parses only 100 levels, and the batch adds some. An entry
        # that cannot be parsed would stop every member, even after a restart. Forwarded requests need no check, since
        # they have already been parsed inside a batch.
        while batches and self._taken_own and not is_readable(batches[0]):
            too_deep = [
                pending for pending in self._taken_own if not is_readable(encode_batch(NO_TIME, [pending.data]))
            ]
            self._fail(too_deep, TOO_DEEP)
            self._put_back()
            batches = self._next_batch(bytes_max, leading)
        return batches

    def _next_batch(self, bytes_max: int, leading: bool) -> list[bytes]:
        """Return the next batch as a list of one item, or an empty list if no batch is due."""
        self._taken_own = []
        self._taken_forwarded = []
        self._is_lingering = False
        has_forwarded = leading and len(self._forwarded) > 0
        if not self._own_queue and not has_forwarded:
            self._drop_forwarded()
            return []

        if leading and not self._knows_time():
            return []
        level_request: bytes | None = b""  # empty: nothing to prepend
        if leading and self.first_request is not None:
            level_request = self.first_request()
        if level_request is None:  # a new cluster's feature level is not decided yet
            return []

        limit = min(bytes_max, ENTRY_BYTES_MAX)
        has_several_in_flight = leading and self._unapplied() > 1
        full_bytes = limit if has_several_in_flight else min(limit, FULL_BYTES)
        if not self._is_full(full_bytes) and self._should_wait(leading):
            self._is_lingering = True
            return []

        fail("batchBeforeTake")
        return self._make_entry(limit, level_request) if leading else self._make_forward(limit)

    def _make_forward(self, bytes_max: int) -> list[bytes]:
        """Encode the batch that a follower forwards. It has no time, since the leader stamps the entry."""
        self._forward_term = self._term()
        requests: list[bytes] = []
        self._take_own(requests, bytes_max, ENTRY_REQUESTS_MAX)
        self._drop_forwarded()
        return [encode_batch(NO_TIME, requests)] if requests else []

    def _make_entry(self, bytes_max: int, level_request: bytes) -> list[bytes]:
        """Encode the leader's next entry. If forwarded requests are waiting, our own get at most half of it."""
        shares = 2 if self._forwarded else 1
        requests: list[bytes] = []
        own_bytes = self._take_own(requests, bytes_max // shares, ENTRY_REQUESTS_MAX // shares)
        self._take_forwarded(requests, bytes_max - own_bytes)
        if not requests:
            return []

        # The request for the feature level gets sequence number 0, since no caller waits for its result.
        if level_request:
            encoded = encode_tail(
                self._request_prefix,
                Op.FEATURE_LEVEL,
                level_request,
                sequence=0,
                user="",
                auth_revision=0,
                request_id="",
            )
            requests.insert(0, encoded)
        return [encode_batch(self._stamp(), requests)]

    def _take_own(self, requests: list[bytes], bytes_max: int, count_max: int) -> int:
        """Move our own requests to `requests`, and return their size. The first request may exceed `bytes_max`."""
        term = self._term()
        size = 0
        while self._own_queue and len(requests) < count_max:
            if requests and size + len(self._own_queue[0].data) > bytes_max:
                break
            pending = self._own_queue.popleft()
            self._own_bytes -= len(pending.data)
            if pending.sequence not in self._pending:
                continue  # the request has its response or has timed out, so it must not be proposed
            pending.term = term
            size += len(pending.data)
            requests.append(pending.data)
            self._taken_own.append(pending)
        return size

    def _take_forwarded(self, requests: list[bytes], free_bytes: int) -> None:
        while self._forwarded and len(requests) < ENTRY_REQUESTS_MAX:
            if requests and len(self._forwarded[0]) > free_bytes:
                break
            data = self._forwarded.popleft()
            self._forwarded_bytes -= len(data)
            free_bytes -= len(data)
            requests.append(data)
            self._taken_forwarded.append(data)

    @property
    def has_more(self) -> bool:
        return bool(self._own_queue or self._forwarded)

    def receive(self, sender: NodeId, data: list[bytes]) -> None:
        """Queue the requests that a follower has forwarded. Those that do not fit are dropped, and time out there."""
        fail("batchBeforeReceive")
        for encoded_batch in data:
            try:
                batch = decode_batch(encoded_batch)
            except CommandError as error:
                log.warning("dropped a malformed forwarded batch", sender=f"{sender:x}", reason=str(error))
                continue
            for request in batch.requests:
                if request.member != sender:  # a follower forwards only its own requests
                    continue
                encoded = request.SerializeToString()
                if not self._forwarded_fits(len(encoded)):
                    return
                self._forwarded.append(encoded)
                self._forwarded_bytes += len(encoded)

    def returned(self, data: list[bytes], error: RaftError) -> None:
        """Queue the requests of the last `take` again, since the node has neither appended nor sent them."""
        self._put_back()

    def _put_back(self) -> None:
        self._requeue(self._taken_own)
        for request in reversed(self._taken_forwarded):
            self._forwarded.appendleft(request)
            self._forwarded_bytes += len(request)
        self._taken_own = []
        self._taken_forwarded = []

    def _resend_recent(self) -> None:
        """Queue the recent requests again that were forwarded to the former leader and have no response."""
        unanswered = [pending for pending in self._pending.values() if pending.term == self._forward_term]
        oldest = self._now() - RESEND_SECONDS
        self._requeue([pending for pending in unanswered if pending.arrival.time >= oldest])
        self._forward_term = None

    def _requeue(self, requests: list[_PendingRequest]) -> None:
        """The requests go to the front of the queue, since apply would skip them after a later request."""
        for pending in reversed(requests):
            pending.term = NOT_TAKEN
            self._own_queue.appendleft(pending)
            self._own_bytes += len(pending.data)

    def _forwarded_fits(self, size: int) -> bool:
        return (
            len(self._forwarded) < FORWARDED_REQUESTS_MAX
            and self._forwarded_bytes < WAITING_BYTES_MAX
            and size <= self._request_bytes_max + IDEMPOTENCY_TAG_BYTES_MAX
        )

    def _drop_forwarded(self) -> None:
        """Drop the forwarded requests after a loss of leadership. Only their own members may send them again."""
        self._forwarded.clear()
        self._forwarded_bytes = 0

    # Called by the applier

    def results(self, results: list[tuple[int, Result]]) -> None:
        """Deliver the results of our own requests, by sequence. Requests that have already failed are skipped."""
        if self.may_begin is not None:
            # This process has proposed nothing yet. The results belong to an earlier one with the same boot number.
            return

        arrival: _Arrival | None = None
        same_arrival_count = 0  # consecutive results from the same `add` call; their latency is recorded in one step
        for sequence, result in results:
            pending = self._pending.pop(sequence, None)
            if pending is not None:
                pending.done(result)
                if pending.arrival is not arrival:
                    _record_latency(arrival, was_applied=True, count=same_arrival_count)
                    arrival = pending.arrival
                    same_arrival_count = 0
                same_arrival_count += 1
        _record_latency(arrival, was_applied=True, count=same_arrival_count)

        if results:
            # A follower always pipelines, since it forwards without waiting for its earlier requests.
            is_pipelining = not self._leading or in_flight_max(self._round_trip()) > 1
            self._linger.answered(len(results), self._queued_count, is_pipelining)

    def applied(self, term: Term) -> None:
        """Record that an entry of `term` has been applied, and fail the requests that were taken in an earlier term.

        The results of all earlier entries must have been reported.
        """
        if term <= self._applied_term:
            return
        self._applied_term = term
        lost = [pending for pending in self._pending.values() if NOT_TAKEN < pending.term < term]
        self._fail(lost, LEADER_CHANGED)

    def fail_skipped(self, last_in_snapshot: tuple[int, int]) -> None:
        """Fail our requests whose log entries were skipped by installing a snapshot.

        `last_in_snapshot` is the (boot, sequence) of our newest request in the snapshot. Those entries will never be
        applied here, so their results are lost. The callers get an error that means "outcome unknown".
        """
        boot, sequence = last_in_snapshot
        if boot == self._boot:
            self._fail([pending for pending in self._pending.values() if pending.sequence <= sequence], TIMEOUT)

    # Called by the server

    def expire(self, now: float) -> None:
        """Fail the requests whose deadline has passed. All have the same timeout, so these are the oldest."""
        due: list[_PendingRequest] = []
        for pending in self._pending.values():
            if now - pending.arrival.time < self._timeout:
                break
            due.append(pending)

        for pending in due:
            del self._pending[pending.sequence]
            pending.done(self._timeout_error(pending.arrival.time))
            _record_latency(pending.arrival, was_applied=False)
        self.failed += len(due)

    def stop(self) -> None:
        """Fail all waiting requests, because nothing will be applied any more."""
        self._stopped = True
        self._fail(list(self._pending.values()), STOPPED)

    def _fail(self, lost: list[_PendingRequest], error: KvError) -> None:
        for pending in lost:
            self._pending.pop(pending.sequence, None)
            pending.done(error)
            _record_latency(pending.arrival, was_applied=False)
        self.failed += len(lost)


def _record_latency(arrival: _Arrival | None, was_applied: bool, count: int = 1) -> None:
    """Record the latency of `count` requests that arrived together and complete now.

    `was_applied` is true if they reached the state machine, even if it rejected them (as in etcd).
    """
    if arrival is not None:
        REQUESTS[arrival.op.name, was_applied].observe(Histogram.now() - arrival.histogram_time, count)
