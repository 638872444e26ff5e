"""Tests the waiting room in virtual time, in front of a model of a member that works on one call at a time."""

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import Iterator

import pytest

from kvstore.errors import TOO_MANY_REQUESTS, KvError
from kvstore.rpc.server.base import Call
from kvstore.rpc.server.origin import LocalCall, Origin
from kvstore.rpc.server.waiting.room import NO_TURN, OVERDRAFT_SHARE, Host, WaitingRoom
from kvstore.rpc.server.waiting.window import CALL_WEIGHT, UNMEASURED, WorkClocks
from raft.testing.loop import SECOND, SimLoop
from tests.support.seed import seeds

PLACES = UNMEASURED // CALL_WEIGHT
MEGABYTE = bytes(1 << 20)
PUT = "/etcdserverpb.KV/Put"
TXN = "/etcdserverpb.KV/Txn"
WRITES = [PUT, TXN, "/etcdserverpb.KV/DeleteRange", "/kvstore.v1.Keys/Txn", "/kvstore.v1.Tasks/Submit"]


class Model:
    """A client is named "user/connection"."""

    def __init__(self) -> None:
        self.loop = SimLoop()
        self.cost = 0.01  # the CPU seconds for a small call; each 100 KB cost as much again
        self.delay = 0.0  # the seconds for which a call then waits for disks and peers
        self.is_cut_off = False
        self.started: list[Call] = []
        self.latencies: dict[str, list[float]] = defaultdict(list)  # of successful calls, by client
        self._busy_until = 0.0
        self._work = 0.0
        host = Host(
            clocks=WorkClocks(lambda: self.loop.now, self._computed),
            bytes_max=256 << 20,
            request_timeout=7,
            user_of=lambda sender: sender.peer.partition("/")[0],
            is_cut_off=lambda: self.is_cut_off,
        )
        self.room = WaitingRoom(host)
        self.lane = self.room.lane("put", self.serve)

    def _computed(self) -> int:
        return int(SECOND * (self._work - max(0, self._busy_until - self.loop.time())))

    def serve(self, calls: list[Call]) -> None:
        self.started += calls
        for call in calls:
            cost = self.cost * (1 + len(call.request) / 100_000)
            self._work += cost
            self._busy_until = max(self._busy_until, self.loop.time()) + cost
            self.loop.call_at(self._busy_until + self.delay, call.reply, b"")

    def use(self, method: str) -> None:
        self.lane = self.room.lane(method, self.serve)

    def send(self, client: str, count: int, request: bytes = b"", timeout: float | None = None) -> list[LocalCall]:
        async def enter() -> list[LocalCall]:
            calls = [LocalCall(request, Origin(peer=client, timeout=timeout)) for _ in range(count)]
            self.lane.enter(list(calls))
            return calls

        return self.loop.run_until_complete(enter())

    def keep_calling(self, client: str, callers: int, request: bytes = b"", timeout: float | None = None) -> None:
        lane = self.lane

        def call_again() -> None:
            call = LocalCall(request, Origin(peer=client, timeout=timeout))
            began = self.loop.time()

            def ended(_: object) -> None:
                if not call.cancelled and call.answer.result() == b"":
                    self.latencies[client].append(self.loop.time() - began)
                call_again()

            call.answer.add_done_callback(ended)
            if timeout is not None:
                self.loop.call_later(timeout, call.answer.cancel)
            lane.enter([call])

        for _ in range(callers):
            self.loop.call_soon(call_again)

    def run(self, seconds: float) -> None:
        self.latencies.clear()
        self.loop.run_until_complete(asyncio.sleep(seconds))


@pytest.fixture
def model() -> Iterator[Model]:
    model = Model()
    yield model
    assert not model.loop.errors
    model.loop.bury()


def refusals(calls: list[LocalCall], error: KvError = TOO_MANY_REQUESTS) -> int:
    return sum(call.answer.done() and call.answer.result() == error for call in calls)


def test_users_share_equally_and_then_their_connections(model: Model) -> None:
    for connection in range(20):
        model.keep_calling(f"greedy/{connection}", 20)
    model.keep_calling("ann/large", 200)
    model.keep_calling("ann/small", 30)
    model.keep_calling("bob/1", 1)
    model.run(2)
    model.run(4)
    assert max(model.latencies["bob/1"]) < 0.4
    assert len(model.latencies["ann/large"]) == pytest.approx(97, abs=5)
    assert len(model.latencies["ann/small"]) == pytest.approx(97, abs=5)
    assert model.room.overloaded_by.user == "greedy"


def test_small_call_does_not_wait_for_the_large_calls_of_many_connections(model: Model) -> None:
    for connection in range(100):
        model.keep_calling(f"/{connection}", 1, MEGABYTE)
    model.keep_calling("/small", 1)
    model.run(30)
    assert max(model.latencies["/small"]) < 1
    assert len(model.latencies) == 101, "a connection starves"


def test_a_few_small_calls_follow_a_large_one_at_once_unless_their_connection_waits(model: Model) -> None:
    model.send("/large", 2, MEGABYTE)
    model.send("/large", 1)
    assert len(model.started) == 1
    model.send("/small", 100)
    assert len(model.started) == 1 + 16


@pytest.mark.parametrize("connections", [1, 20, 500])
def test_calls_keep_succeeding_at_five_times_the_capacity(model: Model, connections: int) -> None:
    for connection in range(connections):
        model.keep_calling(f"/{connection}", 500 // connections, timeout=1)
    model.run(5)
    assert sum(map(len, model.latencies.values())) >= 0.7 * 500


def test_no_call_fails_if_all_can_meet_their_deadlines_in_order(model: Model) -> None:
    model.keep_calling("/1", 350, timeout=5)
    model.run(30)
    assert not model.room.refused
    assert max(model.latencies["/1"]) < 4


@pytest.mark.parametrize(("delay", "timeout"), [(0.03, 0.12), (0.4, 1)])
def test_burst_below_saturation_meets_a_short_deadline(model: Model, delay: float, timeout: float) -> None:
    model.cost = 0.00005
    model.delay = delay
    calls = model.send("/1", 4 * PLACES, timeout=timeout)
    model.run(timeout)
    assert {call.answer.result() for call in calls} == {b""}


@pytest.mark.parametrize("seed", seeds("WAITING_SEED"))
def test_writes_of_a_connection_begin_in_order_whatever_their_methods(model: Model, seed: int) -> None:
    rng = random.Random(seed)
    sent = defaultdict(list)
    for _ in range(200):
        client = rng.choice(["ann/1", "ann/2", "bob/1"])
        model.use(rng.choice(WRITES))
        sent[client] += model.send(client, *rng.choice([(1, b""), (100, b""), (2, MEGABYTE)]))
        model.run(rng.choice([0, 0.1, 1]))
    model.run(200)
    for client, calls in sent.items():
        assert [started._call for started in model.started if started.peer == client] == calls
    assert not any(lane.window.used or lane.group.lines for lane in model.room.lanes.values())


@pytest.mark.parametrize(("client", "method"), [("/other", PUT), ("/greedy", "/etcdserverpb.KV/Range")])
def test_waiting_transactions_hold_up_no_read_and_no_put_of_others(model: Model, client: str, method: str) -> None:
    model.use(TXN)
    model.send("/greedy", 1000)
    model.use(method)
    model.send(client, 1, MEGABYTE)
    assert len(model.started) == PLACES + 1


def test_transactions_do_not_enter_through_the_window_of_puts(model: Model) -> None:
    model.cost = 0.00005
    model.delay = 1
    for method in (PUT, TXN):
        model.use(method)
        model.send("/1", 200)
    model.run(1.5)
    assert len(model.started) == 200 + PLACES * (1 + OVERDRAFT_SHARE)


@pytest.mark.parametrize(("callers", "size"), [(1, 500_000), (20, 100_000)])
def test_put_that_waits_behind_its_transactions_holds_up_no_other_puts(model: Model, callers: int, size: int) -> None:
    model.use(TXN)
    model.keep_calling("greedy/1", 500)
    model.use(PUT)
    model.keep_calling("greedy/1", 1)
    model.keep_calling("ann/1", callers, bytes(size))
    model.run(20)
    assert max(model.latencies["ann/1"]) < callers * 0.3 + 0.5


@pytest.mark.parametrize("flooded", [WRITES[1:2], WRITES[1:3]], ids=["one", "both"])
def test_connection_with_mixed_writes_gets_its_share(model: Model, flooded: list[str]) -> None:
    for _ in range(50):
        for method in WRITES[1:3]:
            model.use(method)
            model.keep_calling(f"greedy/{method}", 5 if method in flooded else 0)
            model.keep_calling("ann/1", 1)
    model.run(3)
    model.run(10)
    assert len(model.latencies["ann/1"]) >= 470, "half of the member's time is 500 calls"


@pytest.mark.parametrize("delay", [0.01, 0.3])
def test_window_reopens_after_a_late_call_although_single_calls_go_on(model: Model, delay: float) -> None:
    model.cost = 1
    model.send("/1", 1)
    model.cost = 0.00005
    model.delay = delay
    model.keep_calling("/1", 1)
    model.run(6)
    model.send("/2", PLACES - 1)
    assert not model.room.lines()


def test_member_that_is_not_busy_refuses_no_call_that_can_still_succeed(model: Model) -> None:
    model.cost = 0.00005
    model.delay = 0.9  # as during an election
    calls = model.send("/1", 2 * PLACES, timeout=1)
    model.delay = 0.01
    model.run(1)
    assert {call.answer.result() for call in calls} == {b""}


def test_refusal_uses_up_no_turn(model: Model) -> None:
    model.keep_calling("ann/1", 100, timeout=1)
    model.keep_calling("greedy/1", 500)
    model.run(3)
    model.run(10)
    assert len(model.latencies["ann/1"]) >= 0.7 * 500


def test_long_calls_get_their_turn_while_they_can_still_finish(model: Model) -> None:
    model.lane = model.room.lane("long reads", model.serve, calls_max=10)
    model.delay = 2
    for _ in range(100):
        model.keep_calling("/1", 2, timeout=10)
        model.run(0.1)
    model.run(20)
    model.run(20)
    assert len(model.latencies["/1"]) >= 0.7 * 100


@pytest.mark.parametrize("delay", [0.06, 1.5])
def test_waiting_for_peers_or_disks_holds_no_call_back(model: Model, delay: float) -> None:
    model.cost = 0.00005
    model.delay = delay
    model.keep_calling("/1", 500)
    model.run(3.5 * delay)
    model.run(3 * delay)
    assert max(model.latencies["/1"]) < 1.03 * delay


def test_window_forgets_cheap_calls_of_the_past(model: Model) -> None:
    model.cost = 0.00005
    model.send("/1", 1000)
    model.run(3)
    model.cost = 0.01
    model.send("/1", 1000)
    assert len(model.started) == 1000 + PLACES


def test_call_whose_caller_has_gone_is_dropped_unless_it_is_in_progress(model: Model) -> None:
    for call in model.send("/1", 2 * PLACES):
        call.answer.cancel()
    assert model.lane.window.used == UNMEASURED
    model.run(2)
    assert (len(model.started), model.lane.window.used, model.room.lines()) == (PLACES, 0, [])


def test_full_room_refuses_its_largest_user(model: Model) -> None:
    greedy = [call for connection in range(20) for call in model.send(f"greedy/{connection}", 10, MEGABYTE)]
    other = model.send("ann/1", 100, MEGABYTE)
    assert refusals(greedy) >= 43
    assert model.room.refused == Counter(greedy=refusals(greedy))
    model.run(90)
    assert len(model.started) == len(greedy) + len(other) - refusals(greedy), "a refused call was served"
    assert model.room.overloaded_by is None


def test_call_is_refused_before_it_times_out(model: Model) -> None:
    model.delay = 60
    calls = model.send("/1", PLACES + 3, timeout=1)
    model.run(0.99)
    assert refusals(calls, NO_TURN) == 3


def test_without_a_leader_calls_do_not_wait_for_ever(model: Model) -> None:
    model.delay = 60
    model.is_cut_off = True
    calls = model.send("/1", PLACES + 3)
    model.run(8)
    assert (len(model.started), refusals(calls, NO_TURN)) == (PLACES, 3)
    assert model.room.overloaded_by is None


def test_calls_that_hang_do_not_block_their_method(model: Model) -> None:
    model.delay = 60
    model.send("/1", PLACES + 1)
    model.run(8)
    assert len(model.started) == PLACES + 1
    model.run(70)
    assert model.lane.window.used == 0


@pytest.mark.parametrize("iterations", range(4))
def test_coroutine_that_is_cancelled_around_its_turn_keeps_no_place(model: Model, iterations: int) -> None:
    lane = model.room.lane("login", calls_max=1)

    async def work() -> None:
        async with lane.turn(LocalCall(b"", Origin()), None):
            await asyncio.sleep(1)

    async def cancel_the_second() -> None:
        second = asyncio.create_task(work())
        await work()
        for _ in range(iterations):
            await asyncio.sleep(0)
        second.cancel()

    model.loop.run_until_complete(cancel_the_second())
    model.run(0.5)
    assert (lane.window.used, model.room.lines()) == (0, [])


def test_waiting_for_a_dead_leader_or_a_slow_disk_is_no_overload(model: Model) -> None:
    model.cost = 0.00005
    model.delay = 1.5
    model.send("/1", 10 * PLACES)
    model.run(5)
    assert model.room.overloaded_by is None


@pytest.mark.parametrize("calls_behind", [0, 1])
def test_line_outlasts_a_cancelled_call_that_has_forgotten_its_peer(model: Model, calls_behind: int) -> None:
    model.use(PUT)
    *_, cancelled = model.send("/1", PLACES + 1)
    model.use(TXN)
    behind = model.send("/1", calls_behind)
    cancelled.answer.cancel()
    cancelled._origin = Origin()  # as the calls of both RPC servers do
    model.run(2)
    assert all(call.answer.done() for call in behind)
    assert model.room.lines() == []
