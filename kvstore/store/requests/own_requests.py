"""The requests of this member's own clients, from their arrival until each has had exactly one response.

    add --> queued --take--> in a batch --deliver--> the caller has its result
               ^-- put_back, resend_recent --+

A request is applied at most once (Raft thesis 6.3), because (member, boot, sequence) identifies it, and apply skips a
request that it has seen. A lost request gets a timeout at its deadline, or "leader changed" once an entry of a newer
term has been applied. Both errors mean that the outcome is unknown.
"""

from collections import deque
from collections.abc import Callable
from typing import Final, final

from kvstore.common.histogram import REQUESTS, Histogram
from kvstore.errors import LEADER_CHANGED, REQUEST_TOO_LARGE, STOPPED, TIMEOUT, TOO_MANY_REQUESTS, KvError
from kvstore.store.requests.proposal import Proposal
from kvstore.store.state.applier import Result
from kvstore.store.state.command import Op, encode_head, encode_tail
from raft.types import Term

WAITING_BYTES_MAX: Final = 64 * 1024 * 1024  # maximum size of the queue
NOT_TAKEN: Final = -1  # in place of a term: the node has not taken the request yet
# An older request is not sent to a new leader. Its caller may have gone on at another member, and would be surprised.
RESEND_SECONDS: Final = 2.0
_TAG_FIELD_BYTES: Final = 2  # protobuf's field number and length of an idempotency tag


@final
class Arrival:
    """What the requests that arrive together have in common."""

    __slots__ = ("histogram_time", "op", "time")

    def __init__(self, op: Op, time: float) -> None:
        self.op = op
        self.time = time  # the arrival time by the member's clock, for the deadline
        self.histogram_time = Histogram.now()  # the arrival time by the histograms' clock

    def record_latency(self, was_applied: bool, count: int = 1) -> None:
        """Record that `count` of the requests complete now. As in etcd, one that apply has rejected `was_applied`."""
        REQUESTS[self.op.name, was_applied].observe(Histogram.now() - self.histogram_time, count)


@final
class PendingRequest:
    """A request from its arrival until its response."""

    __slots__ = ("arrival", "data", "done", "sequence", "term")

    def __init__(self, sequence: int, data: bytes, done: Callable[[Result], None], arrival: Arrival) -> None:
        self.sequence = sequence
        self.data = data  # encoded Request
        self.done = done
        self.arrival = arrival
        self.term = NOT_TAKEN  # the term in which the Raft node took the request


@final
class OwnRequests:
    def __init__(
        self,
        member_id: int,
        boot: int,
        request_bytes_max: int,
        timeout: float,
        timeout_error: Callable[[float], KvError],
    ) -> None:
        """`timeout_error` returns the error for a caller that has waited since the given time."""
        self._boot = boot
        self._request_bytes_max = request_bytes_max
        self._timeout = timeout
        self._timeout_error = timeout_error
        self.head = encode_head(member_id, boot)  # the encoded fields that all our requests share
        self.sequence = 0  # the sequence number of the newest request

        self._pending: dict[int, PendingRequest] = {}  # all requests without a response, by sequence, oldest first
        self.queue: deque[PendingRequest] = deque()  # those that are not taken yet, and some that have timed out
        self.queued_bytes = 0
        self.taken: list[PendingRequest] = []  # those in the batch that is being made; the batcher resets this

        self._applied_term = 0
        self._stopped = False
        self.failed = 0  # how many accepted requests have ended without a result

    @property
    def waiting(self) -> int:
        """How many requests of our own clients have no response yet."""
        return len(self._pending)

    # The queue

    def add(self, proposal: Proposal, arrival: Arrival) -> KvError | None:
        """Queue a request, or return why it is refused. A refused request has certainly not been proposed."""
        if self._stopped:
            return STOPPED
        if self.queued_bytes >= WAITING_BYTES_MAX:
            return TOO_MANY_REQUESTS

        sequence = self.sequence + 1
        tag = proposal.idempotency_tag
        data = encode_tail(
            self.head,
            proposal.op,
            proposal.raw,
            sequence,
            proposal.user,
            proposal.auth_revision,
            proposal.request_id,
            tag,
        )
        tag_bytes = len(tag) + _TAG_FIELD_BYTES if tag else 0  # a tag never makes a request too large
        if len(data) - tag_bytes > self._request_bytes_max:
            return REQUEST_TOO_LARGE

        self.sequence = sequence
        pending = PendingRequest(sequence, data, proposal.done, arrival)
        self._pending[sequence] = pending
        self.queue.append(pending)
        self.queued_bytes += len(data)
        return None

    def take(self, term: Term, bytes_max: int, count_max: int) -> list[bytes]:
        """Move the oldest requests to `taken`, and return them encoded. The first one may exceed `bytes_max`."""
        requests: list[bytes] = []
        size = 0
        while self.queue and len(requests) < count_max:
            if requests and size + len(self.queue[0].data) > bytes_max:
                break
            pending = self.queue.popleft()
            self.queued_bytes -= len(pending.data)
            if pending.sequence not in self._pending:
                continue  # the request has its response or has timed out, so it must not be proposed
            pending.term = term
            size += len(pending.data)
            requests.append(pending.data)
            self.taken.append(pending)
        return requests

    def put_back(self) -> None:
        self._requeue(self.taken)
        self.taken = []

    def resend_recent(self, term: Term, now: float) -> None:
        """Queue the recent requests again that were taken in `term` and have no response."""
        unanswered = [pending for pending in self._pending.values() if pending.term == term]
        oldest = now - RESEND_SECONDS
        self._requeue([pending for pending in unanswered if pending.arrival.time >= oldest])

    def _requeue(self, requests: list[PendingRequest]) -> None:
        """The requests go to the front of the queue, since apply would skip them after a later request."""
        for pending in reversed(requests):
            pending.term = NOT_TAKEN
            self.queue.appendleft(pending)
            self.queued_bytes += len(pending.data)

    # Responses

    def deliver(self, results: list[tuple[int, Result]]) -> None:
        """Pass results, given by sequence, to their callers. Requests that have already failed are skipped."""
        # The latency of consecutive requests with the same arrival is recorded in one step.
        arrival: Arrival | None = None
        count = 0
        for sequence, result in results:
            pending = self._pending.pop(sequence, None)
            if pending is None:
                continue
            pending.done(result)

            if arrival is not None and arrival is not pending.arrival:
                arrival.record_latency(was_applied=True, count=count)
                count = 0
            arrival = pending.arrival
            count += 1
        if arrival is not None:
            arrival.record_latency(was_applied=True, count=count)

    def fail_older_terms(self, term: Term) -> None:
        """Record that an entry of `term` has been applied, and fail the requests that were taken in an earlier term.

        The results of all earlier entries must have been reported.
        """
        if term <= self._applied_term:
            return
        self._applied_term = term
        lost = [pending for pending in self._pending.values() if pending.term != NOT_TAKEN and pending.term < term]
        self.fail_each(lost, LEADER_CHANGED)

    def fail_skipped(self, last_in_snapshot: tuple[int, int]) -> None:
        """Fail our requests whose log entries were skipped by installing a snapshot.

        `last_in_snapshot` is the (boot, sequence) of our newest request in the snapshot. Those entries will never be
        applied here, so their results are lost. The callers get an error that means "outcome unknown".
        """
        boot, sequence = last_in_snapshot
        if boot == self._boot:
            self.fail_each([pending for pending in self._pending.values() if pending.sequence <= sequence], TIMEOUT)

    def expire(self, now: float) -> None:
        """Fail the requests whose deadline has passed. All have the same timeout, so these are the oldest."""
        due: list[PendingRequest] = []
        for pending in self._pending.values():
            if now - pending.arrival.time < self._timeout:
                break
            due.append(pending)

        for pending in due:
            del self._pending[pending.sequence]
            pending.done(self._timeout_error(pending.arrival.time))
            pending.arrival.record_latency(was_applied=False)
        self.failed += len(due)

    def stop(self) -> None:
        """Fail all waiting requests, because nothing will be applied any more."""
        self._stopped = True
        self.fail_each(list(self._pending.values()), STOPPED)

    def fail_each(self, lost: list[PendingRequest], error: KvError) -> None:
        for pending in lost:
            self._pending.pop(pending.sequence, None)
            pending.done(error)
            pending.arrival.record_latency(was_applied=False)
        self.failed += len(lost)
