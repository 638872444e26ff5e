"""Tests the read barrier: a ReadIndex round serves only the reads that arrived before the round began."""

import asyncio

import pytest

from kvstore import errors
from kvstore.errors import KvError
from kvstore.store.background import Background
from kvstore.store.requests import linger, reads
from kvstore.store.requests.reads import ReadBarrier
from raft.errors import Stopped
from raft.round_trip import IN_FLIGHT_MAX


class FakeNode:
    """A fake Raft node whose ReadIndex rounds are completed by the test."""

    def __init__(self) -> None:
        self.rounds: list[asyncio.Future[int]] = []
        self.round_trip = 0.0
        self.applied = 0
        self.waiting: list[tuple[int, asyncio.Future[None]]] = []

    async def read_index(self) -> int:
        self.rounds.append(asyncio.get_running_loop().create_future())
        return await self.rounds[-1]

    async def wait_applied(self, index: int) -> None:
        if index > self.applied:
            self.waiting.append((index, asyncio.get_running_loop().create_future()))
            await self.waiting[-1][1]


class World:
    def __init__(self, round_trip: float = 0.0) -> None:
        self.node = FakeNode()
        self.node.round_trip = round_trip
        self.background = Background()
        self.barrier = ReadBarrier(self.node, 7.0, lambda since: errors.TIMEOUT, self.background.start)
        self.answers: dict[str, KvError | None] = {}
        self.barrier.start()

    def ask(self, name: str, now: float = 0.0) -> None:
        def done(error: KvError | None) -> None:
            assert name not in self.answers, f"{name} was answered twice"
            self.answers[name] = error

        self.barrier.add(done, now)

    async def settle(self) -> None:
        for _ in range(10):
            await asyncio.sleep(0)

    async def round(self, number: int) -> None:
        """Wait until `number` rounds have begun."""
        async with asyncio.timeout(10):
            while len(self.node.rounds) < number:
                await asyncio.sleep(0)

    async def close(self) -> None:
        await self.background.stop()


async def test_waiting_reads_share_one_read_index_round() -> None:
    world = World()
    await world.settle()
    world.ask("a")
    world.ask("b")
    await world.settle()
    assert len(world.node.rounds) == 1
    world.node.rounds[0].set_result(0)
    await world.settle()
    assert world.answers == {"a": None, "b": None}
    await world.close()


async def test_round_lingers_briefly_for_readers_that_just_got_a_response(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(linger, "WAIT_SECONDS", 0.5)
    world = World()
    world.ask("a")
    world.ask("b")
    await world.settle()
    world.node.rounds[0].set_result(0)
    await world.settle()
    world.ask("a again")
    await world.settle()
    assert len(world.node.rounds) == 1
    world.ask("b again")
    await world.settle()
    assert len(world.node.rounds) == 2
    world.node.rounds[1].set_result(0)
    await world.settle()
    world.ask("a alone")
    await world.round(3)
    await world.close()


async def test_read_that_arrives_during_a_round_waits_for_the_next_round() -> None:
    world = World()
    world.ask("a")
    await world.settle()
    world.ask("late")
    world.node.rounds[0].set_result(0)
    await world.settle()
    assert world.answers == {"a": None}
    await world.round(2)
    world.node.rounds[1].set_result(0)
    await world.settle()
    assert world.answers == {"a": None, "late": None}
    await world.close()


async def pipelined(*names: str) -> World:
    """Return a World with a slow network and one pending read for each name, each in a ReadIndex round of its own."""
    world = World(round_trip=0.030)
    for number, name in enumerate(names, 1):
        world.ask(name, now=number)
        await world.round(number)
    return world


async def test_each_round_in_flight_serves_only_its_own_reads() -> None:
    world = await pipelined("a", "b", "c")
    world.node.rounds[1].set_result(0)
    await world.settle()
    assert world.answers == {"b": None}
    world.node.rounds[0].set_result(0)
    await world.settle()
    assert world.answers == {"a": None, "b": None}
    assert world.barrier.staleness(5.0) == 3.0, "the older round does not undo what the newer one has shown"
    await world.close()


async def test_reads_of_all_rounds_in_flight_time_out_or_fail_at_a_stop() -> None:
    world = await pipelined("a", "b", "c", "d")
    world.barrier.expire(9.0)
    assert world.answers == dict.fromkeys("ab", errors.TIMEOUT)
    world.node.rounds[2].set_exception(Stopped("stopped"))
    await world.settle()
    assert world.answers == dict.fromkeys("ab", errors.TIMEOUT) | dict.fromkeys("cd", errors.STOPPED)
    await world.close()


async def test_rounds_in_flight_are_limited_and_later_reads_share_the_next_round() -> None:
    world = await pipelined(*map(str, range(IN_FLIGHT_MAX)))
    for name in "ab":
        world.ask(name)
        await world.settle()
    assert len(world.node.rounds) == IN_FLIGHT_MAX
    world.node.rounds[0].set_result(0)
    await world.round(IN_FLIGHT_MAX + 1)
    world.node.rounds[-1].set_result(0)
    await world.settle()
    assert world.answers == dict.fromkeys("0ab")
    await world.close()


async def test_a_read_waits_until_the_index_is_applied() -> None:
    world = World()
    world.ask("a")
    await world.settle()
    world.node.rounds[0].set_result(5)
    await world.settle()
    assert world.answers == {}
    world.node.waiting[0][1].set_result(None)
    await world.settle()
    assert world.answers == {"a": None}
    await world.close()


async def test_read_times_out_without_affecting_later_reads() -> None:
    world = World()
    world.ask("a", now=0.0)
    await world.settle()
    world.ask("b", now=1.0)
    world.barrier.expire(6.9)
    assert world.answers == {}
    world.barrier.expire(7.0)
    assert world.answers == {"a": errors.TIMEOUT}
    world.node.rounds[0].set_result(0)
    await world.round(2)
    world.node.rounds[1].set_result(0)
    await world.settle()
    assert world.answers == {"a": errors.TIMEOUT, "b": None}
    await world.close()


async def test_staleness_is_measured_from_the_last_read_of_a_completed_round() -> None:
    world = World()
    assert world.barrier.staleness(5.0) == float("inf")
    world.ask("a", now=1.0)
    world.ask("b", now=2.0)
    await world.settle()
    world.ask("too late for this round", now=3.0)
    world.node.rounds[0].set_result(5)
    await world.settle()
    assert world.barrier.staleness(5.0) == float("inf")  # the round's index is not applied yet
    world.node.waiting[0][1].set_result(None)
    await world.settle()
    assert world.barrier.staleness(5.0) == 3.0
    await world.close()


async def test_number_of_waiting_reads_is_limited() -> None:
    world = World()
    limit = reads.WAITING_MAX
    for number in range(limit):
        world.ask(str(number))
    world.ask("one more")
    assert world.answers == {"one more": errors.TOO_MANY_REQUESTS}
    await world.close()


async def test_all_reads_fail_when_the_node_stops() -> None:
    world = World()
    world.ask("a")
    await world.settle()
    world.ask("b")
    world.node.rounds[0].set_exception(Stopped("stopped"))
    await world.settle()
    world.ask("c")
    assert world.answers == dict.fromkeys("abc", errors.STOPPED)


async def test_slow_rounds_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()
    for expected, seconds in ((0, 3600.0), (1, 0.0), (2, 0.0)):
        monkeypatch.setattr(reads, "SLOW_SECONDS", seconds)
        world.ask(f"{expected}")
        await world.settle()
        world.node.rounds[-1].set_result(0)
        await world.settle()
        assert world.barrier.slow == expected
    await world.close()
