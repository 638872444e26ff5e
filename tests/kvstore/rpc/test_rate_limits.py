"""Tests the escalation stages of the rate limiter with a fake clock, and the throttled reading of connections."""

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from kvstore.errors import KvError, retry_after
from kvstore.rpc.server import postponed_calls, rate_limits
from kvstore.rpc.server.connection import slow_reading
from kvstore.rpc.server.connection.slow_reading import SlowReader, Turns
from kvstore.rpc.server.local import LocalCall, Origin
from kvstore.rpc.server.rate_limits import PROMPT_REFUSALS, Limit, RateLimiter, Sender
from tests.support.waiting import until

RATE = 10


class Limited:
    """A limiter for which each peer has the same rate."""

    def __init__(self) -> None:
        self.now = 100.0
        self.later: list[Any] = []  # calls that proceeded after they were held
        self.limiter = RateLimiter(self, lambda: self.now)

    def of_calls(self, method: str, sender: Sender) -> Limit:
        return Limit(sender.peer, RATE)

    def of_messages(self, sender: Sender) -> Limit:
        return Limit(sender.peer, RATE)

    def refused(self, sender: Sender) -> None:
        pass

    def send(self, count: int, peer: str = "loud", seconds: float | None = None) -> tuple[int, list[Any]]:
        """Submit `count` calls. Return the number of admitted calls, and the list of calls that were not admitted."""
        calls: list[Any] = [LocalCall(b"request", Origin(peer=peer, timeout=seconds)) for _ in range(count)]
        for call in calls:
            call.slow_down = Mock()
        admitted = self.limiter.admit("/method", calls, self.later.extend)
        return len(admitted), [call for call in calls if call not in admitted]


async def test_each_client_gets_its_rate_and_is_told_when_to_retry() -> None:
    limited = Limited()
    admitted, refused = limited.send(RATE + 12)
    assert admitted == RATE
    waits = [retry_after(call.answer.result().message) for call in refused]
    assert waits == [0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9, 1.0, 1.0, 1.0]
    assert limited.send(RATE, "quiet")[0] == RATE
    limited.now += 0.35
    assert limited.send(RATE)[0] == 3
    limited.now += 3600
    assert limited.send(2 * RATE)[0] == RATE, "an idle client saves up no more than one second's requests"


async def test_frequent_refusals_are_delayed_and_then_the_connection_is_slowed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rate_limits, "DELAYED_MAX", 5)
    monkeypatch.setattr(rate_limits, "DELAY_SECONDS_MAX", 0.01)
    limited = Limited()
    _, refused = limited.send(RATE + PROMPT_REFUSALS + 7)
    assert [call.answer.done() for call in refused] == [True] * PROMPT_REFUSALS + [False] * 5 + [True] * 2
    assert [call.slow_down.called for call in refused] == [False] * (PROMPT_REFUSALS + 5) + [True] * 2
    assert not any(call.request for call in refused)
    for call in refused:
        assert isinstance(await call.answer, KvError)
    [again] = limited.send(1)[1]
    assert again.slow_down.called, "the flood goes on"
    assert not again.answer.done(), "there is room for delayed refusals again"


async def test_a_delayed_refusal_comes_before_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rate_limits, "DELAY_SECONDS_MAX", 3600)
    _, refused = Limited().send(RATE + PROMPT_REFUSALS + 1, seconds=0.05)
    await until(refused[-1].answer.done, "the refusal")


async def test_calls_of_a_flooding_client_are_held_and_batched_with_other_calls(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(postponed_calls, "POSTPONE_SECONDS", 3600)
    monkeypatch.setattr(postponed_calls, "POSTPONED_MAX", 3)
    limited = Limited()
    limited.send(RATE + PROMPT_REFUSALS + 1)
    limited.now += 1
    assert limited.send(2)[0] == 0
    assert limited.send(1, "quiet")[0] == 3
    assert [limited.send(1)[0] for _ in range(3)] == [0, 0, 3]
    assert limited.send(1, seconds=1)[0] == 1, "a call is not held beyond its deadline"


async def test_held_call_is_released_by_a_timer_and_does_not_reduce_its_clients_rate() -> None:
    limited = Limited()
    limited.send(RATE + PROMPT_REFUSALS + 1)
    limited.now += 1
    admitted, held = limited.send(RATE)
    assert (admitted, held) == (RATE, []), "a client with tokens to spare does not wait"
    limited.now += 1.5 / RATE
    admitted, held = limited.send(1)
    await until(lambda: limited.later, "the held call")
    assert (admitted, limited.later, held[0].answer.done()) == (0, held, False)


async def test_too_many_messages_slow_the_connection() -> None:
    limiter = Limited().limiter
    stream = Mock(peer="loud")
    limiter.received(stream, RATE)
    assert not stream.slow_down.called
    limiter.received(stream, 1)
    assert stream.slow_down.called


async def test_state_of_idle_clients_is_evicted() -> None:
    limited = Limited()
    for number in range(3000):
        limited.now += 1
        limited.limiter.received(Mock(spec=["peer"], peer=str(number)), 1)
    assert len(limited.limiter._clients) <= 1024


async def test_throttled_connections_are_read_round_robin_without_losing_data(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slow_reading, "TURN_SECONDS", 0)
    monkeypatch.setattr(slow_reading, "PIECE_BYTES", 2)
    turns = Turns(asyncio.get_running_loop())
    received = []
    readers = {}
    transports = {name: Mock(is_closing=lambda: False) for name in "ab"}
    for name, transport in transports.items():

        def receive(data: bytes, name: str = name) -> None:
            if not readers[name].try_defer(data):
                received.append(data)

        readers[name] = SlowReader(turns, transport, receive)
        assert not readers[name].try_defer(b"usual")
        readers[name].slow_down()
    assert all([readers["a"].try_defer(b"a1a2"), readers["b"].try_defer(b"b1"), readers["a"].try_defer(b"a3")])
    assert transports["a"].pause_reading.called
    await until(lambda: transports["a"].resume_reading.called, "the last turn")
    assert received == [b"a1", b"b1", b"a2", b"a3"]
