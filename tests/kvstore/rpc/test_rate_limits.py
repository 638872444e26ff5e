"""Tests the escalation stages of the rate limiter with a fake clock."""

from typing import Any
from unittest.mock import Mock

import pytest

from kvstore.errors import KvError, retry_after
from kvstore.rpc.server import rate_limits
from kvstore.rpc.server.local import LocalCall, Origin
from kvstore.rpc.server.rate_limits import PROMPT_REFUSALS, Limit, RateLimiter, Sender
from tests.support.waiting import until

RATE = 10


class Limited:
    """A limiter for which each peer has the same rate."""

    def __init__(self) -> None:
        self.now = 100.0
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
        admitted = self.limiter.admit("/method", calls)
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
