"""The batcher puts requests into log entries and returns the results of applied entries to the callers.

Requests queue here while the previous entry is in flight. When that entry has been applied, or at once if the round
trip is long (raft/round_trip.py), the node takes all queued requests as one entry: those of our own clients and those
that followers have forwarded. So batches grow with the load, and neither a single request nor a full entry waits.

                 add()                    take(leading)                            results()
    client  ---------------> [ own ] -------------------> one entry --- raft ---> apply ---> Proposal.done
    follower  receive() ---> [ forwarded ] ------^   take(not leading): one Forward to the leader

The batcher decides when a batch is due and what it holds. A batch *lingers* while it waits for more requests
(linger.py). The batcher does no I/O.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, final

from kvstore.common.failpoints import fail
from kvstore.errors import Code, KvError
from kvstore.store.requests.forwarded_requests import ForwardedRequests
from kvstore.store.requests.linger import BatchLinger
from kvstore.store.requests.own_requests import Arrival, OwnRequests
from kvstore.store.requests.proposal import Proposal
from kvstore.store.state.applier import Result
from kvstore.store.state.command import Op, encode_batch, encode_tail, is_readable
from raft.errors import RaftError
from raft.proposals import ProposalSource
from raft.round_trip import in_flight_max
from raft.types import NodeId, Term

ENTRY_BYTES_MAX: Final = 512 * 1024  # maximum size of a log entry; members append and apply whole entries
# While one entry is in flight, a second is proposed as soon as this many bytes are queued. A third or later entry is
# proposed early only if it reaches ENTRY_BYTES_MAX or ENTRY_REQUESTS_MAX. Throughput is the same with a threshold of 48
# or 512 KiB. Always having two or three entries in flight costs 50 clients on loopback 10 % of their puts.
EARLY_BATCH_BYTES: Final = 128 * 1024
ENTRY_REQUESTS_MAX: Final = 1_000  # maximum requests per entry; applying this many blocks for 3 ms
NO_TIME: Final = 0  # the time of a batch that is not a log entry
TOO_DEEP: Final = KvError(
    Code.INVALID_ARGUMENT, "kvstore: the request is nested too deeply; up to 48 levels of txns are supported"
)


@dataclass(frozen=True, slots=True)
class MemberState:
    """The callbacks through which the batcher reads the current state of its member."""

    now: Callable[[], float]
    term: Callable[[], Term]
    unapplied: Callable[[], int]  # how many entries of the log have not been applied yet
    stamp: Callable[[], int]  # the time of the next entry
    knows_time: Callable[[], bool]  # whether `stamp` can be called yet; until then a leader makes no entry
    round_trip: Callable[[], float]  # in seconds; it decides how many entries may be in flight


@final
class Batcher(ProposalSource):
    """The batcher of one member. Call it on the event loop only."""

    def __init__(
        self, own: OwnRequests, forwarded: ForwardedRequests, member: MemberState, linger: BatchLinger
    ) -> None:
        self.own = own
        self._forwarded = forwarded
        self._member = member
        self._linger = linger
        self._is_lingering = False  # whether the last `take` held the requests back to wait for more
        self._leading = False  # whether this member was the leader at the last `take`
        self._has_skipped_forwarded = False  # whether the last entry had no room for a waiting forwarded request
        self._forward_term: Term | None = None  # the term of our last Forward, until a new term has begun

        # Set in a new cluster, whose first entry must begin with a request for its feature level (first_level.py).
        # The callback returns None while the level is undecided, and then the request, which is empty if needless.
        # The callback is removed once that entry exists.
        self.poll_level_request: Callable[[], bytes | None] | None = None
        # Set after a restart, and cleared when it returns True. Until then nothing is proposed (data/rollback.py).
        self.pending_start_check: Callable[[], bool] | None = None

    def add(self, proposals: list[Proposal], now: float) -> bool:
        """Queue requests of one kind, and return whether to wake the node. A refused request fails at once."""
        if not proposals:
            return False
        arrival = Arrival(proposals[0].op, now)
        for proposal in proposals:
            refusal = self.own.add(proposal, arrival)
            if refusal is not None:
                proposal.done(refusal)

        if not self._is_lingering:
            return True
        return self._is_full(EARLY_BATCH_BYTES) or self._linger.is_filled(self._queued_count)

    def results(self, results: list[tuple[int, Result]]) -> None:
        """Deliver the results of our own requests, by sequence, and linger for the next requests of their clients."""
        if self.pending_start_check is not None:
            # This process has proposed nothing yet. The results belong to an earlier one with the same boot number.
            return
        if results:
            self.own.deliver(results)
            # A follower always pipelines, since it forwards without waiting for its earlier requests.
            is_pipelining = not self._leading or in_flight_max(self._member.round_trip()) > 1
            self._linger.answered(len(results), self._queued_count, is_pipelining)

    # Called by the node

    @property
    def has_more(self) -> bool:
        return bool(self.own.queue or self._forwarded.queue)

    def receive(self, sender: NodeId, data: list[bytes]) -> None:
        fail("batchBeforeReceive")
        self._forwarded.add(sender, data)

    def take(self, bytes_max: int, leading: bool) -> list[bytes]:
        """Return the leader's next entry or a follower's next Forward as a list of one item, or [] if none is due."""
        self._leading = leading
        if self.pending_start_check is not None:
            if not self.pending_start_check():
                return []
            self.pending_start_check = None

        if self._forward_term is not None and self._forward_term != self._member.term():
            # A leader that hands over drops the requests on their way to it.
            self.own.resend_recent(self._forward_term, self._member.now())
            self._forward_term = None

        batch = self._next_batch(bytes_max)
        # If one of our own requests makes the batch impossible to parse, refuse it and build the batch again.
        while batch is not None and self.own.taken and not is_readable(batch):
            self._refuse_too_deep()
            batch = self._next_batch(bytes_max)
        return [] if batch is None else [batch]

    def returned(self, data: list[bytes], error: RaftError) -> None:
        """Queue the requests of the last `take` again, since the node has neither appended nor sent them."""
        self.own.put_back()
        self._forwarded.put_back()

    # Making a batch

    def _next_batch(self, bytes_max: int) -> bytes | None:
        # `taken` has the requests of the latest batch, for `put_back`. The previous batch can no longer come back.
        self.own.taken = []
        self._forwarded.taken = []
        self._is_lingering = False
        has_forwarded = self._leading and len(self._forwarded.queue) > 0
        if not self.own.queue and not has_forwarded:
            self._forwarded.drop_all()  # a former leader may still have some
            return None

        bytes_max = min(bytes_max, ENTRY_BYTES_MAX)
        if self._leading:
            is_due = self._release_entry_or_linger(bytes_max)
        else:
            is_due = self._release_forward_or_linger(bytes_max)
        if not is_due:
            return None
        fail("batchBeforeTake")
        return self._make_entry(bytes_max) if self._leading else self._make_forward(bytes_max)

    def _release_forward_or_linger(self, bytes_max: int) -> bool:
        """Return whether a Forward is due. If it is not full and more requests are expected, set `_is_lingering`."""
        if self._is_full(min(bytes_max, EARLY_BATCH_BYTES)):
            return True
        self._is_lingering = self._linger.should_wait(self._queued_count)
        return not self._is_lingering

    def _make_forward(self, bytes_max: int) -> bytes | None:
        """Encode the batch that a follower forwards. It has no time, since the leader stamps the entry."""
        term = self._member.term()
        self._forward_term = term
        requests = self.own.take(term, bytes_max, ENTRY_REQUESTS_MAX)
        self._forwarded.drop_all()
        return encode_batch(NO_TIME, requests) if requests else None

    def _release_entry_or_linger(self, bytes_max: int) -> bool:
        """Return whether an entry is due, and set `_is_lingering` if it waits for more requests.

        An entry that is not full lingers if too many are in flight, or if more requests are expected soon.
        """
        if not self._member.knows_time():
            return False
        is_level_undecided = self.poll_level_request is not None and self.poll_level_request() is None
        if is_level_undecided:
            return False

        in_flight = self._member.unapplied()
        enough_bytes = bytes_max if in_flight > 1 else min(bytes_max, EARLY_BATCH_BYTES)
        if self._is_full(enough_bytes):
            return True
        has_too_many_in_flight = in_flight >= in_flight_max(self._member.round_trip())
        self._is_lingering = has_too_many_in_flight or self._linger.should_wait(self._queued_count)
        return not self._is_lingering

    def _make_entry(self, bytes_max: int) -> bytes | None:
        """Encode the leader's next entry. If forwarded requests are waiting, our own get at most half of it.

        Large requests cannot share an entry, so then our own and the forwarded ones get entries in turns.
        """
        if self._forwarded.queue:
            own_count_max = 0 if self._has_skipped_forwarded else ENTRY_REQUESTS_MAX // 2
            requests = self.own.take(self._member.term(), bytes_max // 2, own_count_max)
            self._forwarded.fill(requests, bytes_max, ENTRY_REQUESTS_MAX)
            self._has_skipped_forwarded = not self._forwarded.taken
        else:
            requests = self.own.take(self._member.term(), bytes_max, ENTRY_REQUESTS_MAX)
        if not requests:  # all of them have timed out
            return None

        if self.poll_level_request is not None:
            level_request = self.poll_level_request()
            if level_request:
                requests.insert(0, self._encode_level_request(level_request))
        return encode_batch(self._member.stamp(), requests)

    def _is_full(self, enough_bytes: int) -> bool:
        queued_bytes = self.own.queued_bytes + self._forwarded.queued_bytes
        return queued_bytes >= enough_bytes or self._queued_count >= ENTRY_REQUESTS_MAX

    @property
    def _queued_count(self) -> int:
        return len(self.own.queue) + len(self._forwarded.queue)

    def _encode_level_request(self, raw: bytes) -> bytes:
        """The request gets sequence number 0, since no caller waits for its result."""
        return encode_tail(self.own.head, Op.FEATURE_LEVEL, raw, sequence=0, user="", auth_revision=0, request_id="")

    def _refuse_too_deep(self) -> None:
        """Fail the taken requests that are nested too deeply, and queue the others again.

        Protobuf parses only 100 levels, and the batch adds some. An entry that cannot be parsed would stop every
        member, even after a restart. Forwarded requests need no check, since they were already parsed inside a batch.
        """
        too_deep = [pending for pending in self.own.taken if not is_readable(encode_batch(NO_TIME, [pending.data]))]
        self.own.fail_each(too_deep, TOO_DEEP)
        self.own.put_back()  # the failed requests are no longer pending, so the next batch skips them
        self._forwarded.put_back()
