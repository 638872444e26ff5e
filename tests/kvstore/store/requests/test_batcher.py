"""The batcher builds one entry per pull, proposes a request once a term, and responds to each caller exactly once."""

import asyncio
from collections.abc import Callable
from unittest.mock import Mock

import pytest

from kvstore import errors
from kvstore.common.histogram import Histogram
from kvstore.errors import KvError
from kvstore.pb.command_pb2 import RequestBatch
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.store.requests import forwarded_requests, own_requests
from kvstore.store.requests.batcher import Batcher, MemberState
from kvstore.store.requests.linger import BatchLinger
from kvstore.store.requests.proposal import Proposal
from kvstore.store.state.applier import AppliedResult, Result
from kvstore.store.state.command import Op, decode_batch, encode_batch, encode_request
from raft.errors import NotLeader
from raft.round_trip import IN_FLIGHT_MAX

ME = 7
OTHER = 8
BOOT = 3
LIMIT = 512 * 1024


class Caller:
    """Creates proposals and records their results. A second result for the same proposal fails the test."""

    def __init__(self) -> None:
        self.answers: dict[bytes, Result] = {}

    def put(self, key: bytes, value: bytes = b"") -> Proposal:
        return Proposal(Op.PUT, PutRequest(key=key, value=value).SerializeToString(), self._answer(key))

    def _answer(self, key: bytes) -> Callable[[Result], None]:
        def answer(result: Result) -> None:
            assert key not in self.answers, f"{key!r} was answered twice"
            self.answers[key] = result

        return answer


class World:
    """A batcher with a fake term, clock and linger timer, and a caller that submits requests."""

    def __init__(self, request_bytes_max: int = 1000) -> None:
        self.term = 1
        self.now = 0.0
        self.unapplied = 0
        self.time = 100
        self.round_trip = 0.0
        self.caller = Caller()
        own = own_requests.OwnRequests(ME, BOOT, request_bytes_max, 7.0, lambda since: errors.TIMEOUT)
        forwarded = forwarded_requests.ForwardedRequests(request_bytes_max)
        member = MemberState(
            now=lambda: self.now,
            term=lambda: self.term,
            unapplied=lambda: self.unapplied,
            stamp=self._stamp,
            knows_time=lambda: True,
            round_trip=lambda: self.round_trip,
        )
        self.batcher = Batcher(own, forwarded, member, BatchLinger(self._later, self._wake))
        self.wait_is_over: Callable[[], None] | None = None  # the callback of the newest timer
        self.woken = 0

    def _later(self, seconds: float, callback: Callable[[], None]) -> asyncio.TimerHandle:
        self.wait_is_over = callback
        return Mock(spec=asyncio.TimerHandle, cancel=lambda: None)

    def _wake(self) -> None:
        self.woken += 1

    def _stamp(self) -> int:
        self.time += 1
        return self.time

    def add(self, *keys: bytes, now: float = 0.0) -> bool:
        return self.batcher.add([self.caller.put(key) for key in keys], now)

    def take(self, leading: bool = True) -> RequestBatch | None:
        data = self.batcher.take(LIMIT, leading)
        assert len(data) <= 1, "one entry per pull"
        return decode_batch(data[0]) if data else None


@pytest.fixture
def world() -> World:
    return World()


def keys(batch: RequestBatch | None) -> list[bytes]:
    return [request.put.key for request in batch.requests] if batch is not None else []


def forwarded(*sequences: int, member: int = OTHER, boot: int = 1) -> bytes:
    requests = [
        encode_request(Op.PUT, PutRequest(key=b"f%d" % one).SerializeToString(), member, boot, one) for one in sequences
    ]
    return encode_batch(0, requests)


def test_queued_requests_become_one_timestamped_entry_in_order(world: World) -> None:
    world.add(b"a", b"b")
    world.add(b"c")
    batch = world.take()
    assert keys(batch) == [b"a", b"b", b"c"]
    assert batch is not None
    assert batch.time == 101
    assert [(one.member, one.boot, one.sequence) for one in batch.requests] == [(ME, BOOT, n) for n in (1, 2, 3)]
    assert world.take() is None


def test_results_are_matched_by_sequence_number_and_delivered_once(world: World) -> None:
    world.add(b"a", b"b")
    world.take()
    ok = AppliedResult(2, b"")
    world.batcher.results([(2, ok), (1, errors.KEY_NOT_FOUND), (2, ok), (99, ok)])
    assert world.caller.answers == {b"b": ok, b"a": errors.KEY_NOT_FOUND}
    assert world.batcher.own.waiting == 0


def test_entries_are_split_at_the_size_limit_and_a_larger_request_gets_its_own() -> None:
    world = World(request_bytes_max=2 * LIMIT)
    big = bytes(300 * 1024)
    world.batcher.add([world.caller.put(b"%d" % number, big) for number in range(3)], 0.0)
    world.batcher.add([world.caller.put(b"huge", bytes(LIMIT + 1))], 0.0)
    assert [keys(world.take()) for _ in range(5)] == [[b"0"], [b"1"], [b"2"], [b"huge"], []]


def test_oversized_request_is_rejected_without_using_a_sequence_number(world: World) -> None:
    world.batcher.add([world.caller.put(b"big", bytes(2000)), world.caller.put(b"small")], 0.0)
    assert world.caller.answers == {b"big": errors.REQUEST_TOO_LARGE}
    batch = world.take()
    assert batch is not None
    assert [one.sequence for one in batch.requests] == [1]


def test_queued_bytes_are_bounded(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(own_requests, "WAITING_BYTES_MAX", 10)
    world.add(b"a", b"b")
    assert world.caller.answers == {b"b": errors.TOO_MANY_REQUESTS}
    world.take()
    world.add(b"c")
    assert keys(world.take()) == [b"c"]


def test_follower_forwards_its_requests_once_and_without_a_timestamp(world: World) -> None:
    world.add(b"a")
    batch = world.take(leading=False)
    assert keys(batch) == [b"a"]
    assert batch is not None
    assert batch.time == 0
    assert world.take(leading=False) is None


def test_requests_returned_by_raft_are_resent_first_and_in_order(world: World) -> None:
    world.add(b"a", b"b")
    data = world.batcher.take(LIMIT, True)
    world.add(b"c")
    world.batcher.returned(data, NotLeader("lost it"))
    world.term = 2
    assert keys(world.take(leading=False)) == [b"a", b"b", b"c"]
    world.batcher.own.fail_older_terms(2)  # the requests were last sent in term 2, so they do not fail with term 1
    assert world.caller.answers == {}


def test_requests_returned_by_raft_survive_a_term_change(world: World) -> None:
    world.add(b"a")
    world.batcher.returned(world.batcher.take(LIMIT, True), NotLeader("lost it"))
    world.batcher.own.fail_older_terms(2)
    assert world.caller.answers == {}
    assert keys(world.take()) == [b"a"]


def test_leader_merges_forwarded_requests_with_its_own(world: World) -> None:
    world.add(b"own")
    world.batcher.receive(OTHER, [forwarded(1, 2), forwarded(3)])
    assert keys(world.take()) == [b"own", b"f1", b"f2", b"f3"]


def test_third_entry_in_flight_is_proposed_only_when_full() -> None:
    world = World(request_bytes_max=LIMIT)
    world.unapplied = 2
    world.batcher.add([world.caller.put(b"big", bytes(300 * 1024))], 0.0)
    assert world.take() is None
    world.batcher.add([world.caller.put(b"more", bytes(300 * 1024))], 0.0)
    assert keys(world.take()) == [b"big"]
    assert world.take() is None
    world.unapplied = 1
    assert keys(world.take()) == [b"more"]


def test_leader_waits_for_the_entry_in_flight_unless_the_next_entry_is_full() -> None:
    world = World(request_bytes_max=LIMIT)
    world.unapplied = 1
    world.add(b"a")
    world.batcher.receive(OTHER, [forwarded(1)])
    assert world.take() is None
    world.batcher.add([world.caller.put(b"big", bytes(300 * 1024))], 0.0)
    # The leader's own requests get half of the entry, and `big` does not fit
    assert keys(world.take()) == [b"a", b"f1"]
    assert keys(world.take()) == [b"big"]
    world.batcher.add([world.caller.put(b"more", bytes(100 * 1024))], 0.0)
    assert world.take() is None
    world.unapplied = 0
    assert keys(world.take()) == [b"more"]


@pytest.mark.parametrize(("round_trip", "most"), [(0.001, 1), (0.002, IN_FLIGHT_MAX)])
def test_round_trip_decides_how_many_entries_are_in_flight(world: World, round_trip: float, most: int) -> None:
    world.round_trip = round_trip
    world.unapplied = most - 1
    world.add(b"a")
    assert keys(world.take()) == [b"a"]
    world.unapplied = most
    world.add(b"b")
    assert world.take() is None


def test_follower_forwards_without_waiting_for_the_entry_in_flight(world: World) -> None:
    world.unapplied = 1
    world.add(b"a")
    assert keys(world.take(leading=False)) == [b"a"]


@pytest.mark.parametrize(("leading", "callers", "lingers"), [(True, 2, True), (False, 2, False), (False, 5, True)])
def test_batch_lingers_for_callers_that_just_got_a_response(
    world: World, leading: bool, callers: int, lingers: bool
) -> None:
    """A follower does not linger for a few callers, whose requests may simply arrive at a steady rate."""
    names = [b"%d" % number for number in range(2 * callers)]
    world.add(*names[:callers])
    world.take(leading)
    world.batcher.results([(number + 1, AppliedResult(2, b"")) for number in range(callers)])
    world.add(names[callers])
    assert (world.take(leading) is None) == lingers
    world.add(*names[callers + 1 :])
    assert keys(world.take(leading)) == names[callers + (not lingers) :]


def test_incomplete_batch_is_sent_when_the_linger_timer_fires(world: World) -> None:
    world.add(b"a", b"b")
    world.take()
    world.batcher.results([(1, AppliedResult(2, b"")), (2, AppliedResult(3, b""))])
    world.add(b"c")
    assert world.take() is None
    assert world.wait_is_over is not None
    world.wait_is_over()
    assert world.woken == 1, "the node takes it"
    assert keys(world.take()) == [b"c"]


def test_node_is_not_woken_until_the_batch_can_be_sent(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.store.requests.batcher.ENTRY_REQUESTS_MAX", 4)
    assert world.add(b"a", b"b"), "nothing is on its way"
    world.take()
    world.unapplied = 1
    assert world.add(b"c"), "the node has not said no yet"
    assert world.take() is None
    assert not world.add(b"d")
    assert not world.add(b"e")
    assert world.add(b"f"), "an entry is full"
    assert keys(world.take()) == [b"c", b"d", b"e", b"f"]
    world.unapplied = 0
    assert world.take() is None
    world.batcher.results([(1, AppliedResult(2, b"")), (2, AppliedResult(3, b""))])
    assert world.add(b"g")
    assert world.take() is None
    assert world.add(b"h"), "all who were waited for are here"
    assert keys(world.take()) == [b"g", b"h"]


def test_neither_own_nor_forwarded_requests_starve() -> None:
    world = World(request_bytes_max=LIMIT)
    big = bytes(200 * 1024)
    world.batcher.add([world.caller.put(b"%d" % number, big) for number in range(4)], 0.0)
    world.batcher.receive(OTHER, [forwarded(1)])
    assert b"f1" in keys(world.take())


def test_number_of_requests_per_entry_is_limited(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.store.requests.batcher.ENTRY_REQUESTS_MAX", 4)
    world.unapplied = 1
    world.add(b"a", b"b")
    world.batcher.receive(OTHER, [forwarded(1)])
    assert world.take() is None
    world.add(b"c", b"d")
    # A full entry does not wait, and own and forwarded requests get half of it each
    assert keys(world.take()) == [b"a", b"b", b"f1"]
    world.unapplied = 0
    world.add(*[b"%d" % number for number in range(5)])
    assert keys(world.take()) == [b"c", b"d", b"0", b"1"]
    assert keys(world.take()) == [b"2", b"3", b"4"]


def test_reelected_leader_accepts_a_request_that_it_has_dropped(world: World) -> None:
    world.batcher.receive(OTHER, [forwarded(1)])
    assert world.take(leading=False) is None
    world.term = 2
    world.batcher.receive(OTHER, [forwarded(1)])
    assert keys(world.take()) == [b"f1"]


@pytest.mark.parametrize(
    "data",
    [
        b"\xff\xff",
        RequestBatch(format=99).SerializeToString(),
        RequestBatch(format=1, requests=[{}]).SerializeToString(),  # type: ignore[list-item]
        forwarded(1, member=ME),
        forwarded(1, member=99),
    ],
    ids=["garbage", "unknown format", "no operation", "in our name", "in another's name"],
)
def test_invalid_forward_is_dropped(world: World, data: bytes) -> None:
    world.batcher.receive(OTHER, [data, forwarded(2)])
    assert keys(world.take()) == [b"f2"]


def test_bytes_of_queued_forwarded_requests_are_limited(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwarded_requests, "WAITING_BYTES_MAX", 2)
    world.batcher.receive(OTHER, [forwarded(1, 2, 3)])
    assert keys(world.take()) == [b"f1"]


def test_own_and_forwarded_requests_take_turns_if_each_fills_an_entry(world: World) -> None:
    world.batcher.receive(OTHER, [forwarded(1, 2)])
    world.add(b"a", b"b", b"c")
    entries = [world.batcher.take(2, leading=True) for _ in range(5)]
    assert [keys(decode_batch(entry)) for [entry] in entries] == [[b"a"], [b"f1"], [b"b"], [b"f2"], [b"c"]]


def test_former_leader_drops_forwarded_requests_instead_of_passing_them_on(world: World) -> None:
    world.batcher.receive(OTHER, [forwarded(1)])
    world.add(b"own")
    assert keys(world.take(leading=False)) == [b"own"]
    world.add(b"next")
    assert keys(world.take(leading=True)) == [b"next"]


def test_request_times_out_at_its_deadline_and_a_late_result_is_ignored(world: World) -> None:
    world.add(b"a", now=10.1)
    world.take()
    world.batcher.own.expire(17.05)
    assert world.caller.answers == {}
    world.batcher.own.expire(17.35)
    assert world.caller.answers == {b"a": errors.TIMEOUT}
    world.batcher.results([(1, AppliedResult(2, b""))])


def test_a_request_that_timed_out_in_the_queue_is_never_proposed(world: World) -> None:
    world.batcher.add([world.caller.put(b"a")], 0.0)
    world.batcher.add([world.caller.put(b"b")], 1.0)
    world.batcher.own.expire(7.5)
    assert world.caller.answers == {b"a": errors.TIMEOUT}
    assert keys(world.take()) == [b"b"]


def test_requests_of_an_older_term_fail_once_an_entry_of_a_newer_term_is_applied(world: World) -> None:
    world.add(b"old")
    world.take(leading=False)
    world.add(b"waiting")
    world.term = 2
    world.add(b"new")
    world.batcher.own.fail_older_terms(1)
    assert world.caller.answers == {}
    world.batcher.own.fail_older_terms(2)
    assert world.caller.answers == {b"old": errors.LEADER_CHANGED}
    assert keys(world.take()) == [b"waiting", b"new"]


@pytest.mark.parametrize("leading", [True, False])
def test_follower_sends_only_its_recent_unanswered_requests_again_in_a_new_term(world: World, leading: bool) -> None:
    world.add(b"old")
    world.now = 3.0
    world.add(b"answered", b"lost", now=world.now)
    first = world.take(leading=False)
    world.batcher.results([(2, AppliedResult(2, b""))])
    world.add(b"waiting", now=world.now)
    world.term = 2
    second = world.take(leading)
    assert keys(second) == [b"lost", b"waiting"]
    assert second.requests[0] == first.requests[2]
    assert world.take(leading) is None
    world.batcher.own.fail_older_terms(2)
    assert set(world.caller.answers) == {b"old", b"answered"}


def test_former_leader_does_not_propose_its_decisions_again(world: World) -> None:
    world.add(b"decision")
    world.take(leading=True)
    world.term = 2
    assert world.take(leading=False) is None


def test_requests_covered_by_a_snapshot_time_out_and_the_others_keep_waiting(world: World) -> None:
    """This member never applies the entries that the snapshot covers, so the outcome of their requests is unknown."""
    world.add(b"a")
    world.add(b"b")
    world.take(leading=False)
    world.add(b"c")
    world.take(leading=False)
    world.add(b"waiting")
    world.batcher.own.fail_skipped((BOOT - 1, 9))
    assert world.caller.answers == {}
    world.batcher.own.fail_skipped((BOOT, 2))
    assert world.caller.answers == {b"a": errors.TIMEOUT, b"b": errors.TIMEOUT}
    world.batcher.results([(3, errors.LEADER_CHANGED)])
    assert world.caller.answers[b"c"] == errors.LEADER_CHANGED
    assert keys(world.take()) == [b"waiting"]


def test_stop_fails_pending_and_new_requests(world: World) -> None:
    world.add(b"a")
    world.take()
    world.add(b"b")
    world.batcher.own.stop()
    world.add(b"c")
    assert world.caller.answers == dict.fromkeys((b"a", b"b", b"c"), errors.STOPPED)


def test_errors_with_an_unknown_outcome_have_the_code_unavailable() -> None:
    """Clients retry a request that has certainly failed, so an unknown outcome must not look like a certain failure."""
    for error in (errors.TIMEOUT, errors.LEADER_CHANGED, errors.STOPPED):
        assert isinstance(error, KvError)
        assert error.code is errors.Code.UNAVAILABLE


def test_latency_is_recorded_once_for_requests_that_were_added_together(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    measured: list[tuple[float, int]] = []
    monkeypatch.setattr(Histogram, "observe", lambda _, seconds, count=1: measured.append((seconds, count)))
    clock = iter([1.0, 2.0, 10.0, 11.0, 12.0])
    monkeypatch.setattr(Histogram, "now", lambda: next(clock))
    world.add(b"a", b"b", b"c")
    world.add(b"d", b"e")
    world.take()
    world.batcher.results([(sequence, AppliedResult(2, b"")) for sequence in (1, 2, 3, 4)])
    assert measured == [(9.0, 3), (9.0, 1)]
    world.batcher.own.expire(7.25)
    assert measured[2:] == [(10.0, 1)]
    assert world.caller.answers[b"e"] == errors.TIMEOUT
