"""A batch lingers briefly for clients that have just got a response, and backs off if they do not return."""

import asyncio
from collections.abc import Callable

from kvstore.store.requests.linger import ENOUGH, FEW, SKIPPED_WAITS_MAX, WAIT_SECONDS, BatchLinger


class Timer(asyncio.TimerHandle):
    """A timer that the test fires."""

    def __init__(self, callback: Callable[[], None]) -> None:
        self.callback: Callable[[], None] | None = callback

    def cancel(self) -> None:
        self.callback = None


class World:
    def __init__(self) -> None:
        self.timers: list[Timer] = []
        self.woken = 0
        self.linger = BatchLinger(self._later, self._wake)

    def _later(self, seconds: float, callback: Callable[[], None]) -> Timer:
        self.seconds = seconds
        self.timers.append(Timer(callback))
        return self.timers[-1]

    def _wake(self) -> None:
        self.woken += 1

    def running(self) -> list[Timer]:
        return [timer for timer in self.timers if timer.callback is not None]

    def pass_time(self) -> None:
        for timer in self.running():
            callback = timer.callback
            timer.callback = None
            assert callback is not None
            callback()


def test_batch_lingers_until_the_clients_that_just_got_a_response_send_again() -> None:
    world = World()
    assert not world.linger.should_wait(1), "nobody was answered yet"
    world.linger.answered(3, waiting=4)
    assert world.seconds == WAIT_SECONDS
    assert world.linger.should_wait(6)
    assert not world.linger.is_filled(6)
    assert world.linger.is_filled(7)
    assert not world.linger.should_wait(7)
    assert not world.linger.should_wait(1), "that was for one batch"
    assert not world.running()
    assert world.woken == 0


def test_pipelined_batch_lingers_only_after_many_responses() -> None:
    world = World()
    world.linger.answered(FEW, waiting=1, is_pipelining=True)
    assert not world.linger.should_wait(1)
    world.linger.answered(FEW + 1, waiting=1, is_pipelining=True)
    assert world.linger.should_wait(1)


def test_batch_of_many_clients_does_not_wait_for_all_of_them() -> None:
    world = World()
    world.linger.answered(40, waiting=10)
    assert world.linger.should_wait(39)
    assert not world.linger.should_wait(40)
    assert world.seconds == 2 * WAIT_SECONDS


def test_large_batch_does_not_linger() -> None:
    world = World()
    world.linger.answered(900, waiting=10)
    assert world.linger.should_wait(ENOUGH - 1)
    assert not world.linger.should_wait(ENOUGH)


def test_single_client_does_not_linger() -> None:
    world = World()
    world.linger.answered(1, waiting=0)
    assert not world.linger.should_wait(0)
    assert not world.timers


def test_linger_timeout_wakes_the_sender() -> None:
    world = World()
    world.linger.answered(2, waiting=0)
    assert world.linger.should_wait(1)
    world.pass_time()
    assert world.woken == 1
    assert not world.linger.should_wait(1)
    assert not world.linger.is_filled(1)


def test_lingering_backs_off_exponentially_after_each_timeout() -> None:
    world = World()
    skipped = []
    for _ in range(9):
        count = 0
        world.linger.answered(2, waiting=0)
        while not world.linger.should_wait(0):
            count += 1
            world.linger.answered(2, waiting=0)
        world.pass_time()
        skipped.append(count)
    assert skipped == [0, 1, 2, 4, 8, 16, 32, 64, SKIPPED_WAITS_MAX]


def test_lingering_resumes_when_clients_return_in_time() -> None:
    world = World()
    world.linger.answered(2, waiting=0)
    world.pass_time()
    world.linger.answered(2, waiting=0)
    world.linger.answered(2, waiting=0)
    assert not world.linger.should_wait(2)
    for _ in range(3):
        world.linger.answered(2, waiting=0)
        assert world.linger.should_wait(1)
        assert not world.linger.should_wait(2)


def test_no_second_linger_starts_while_one_is_running() -> None:
    """More responses can go out during a linger, because entries of other members are applied meanwhile."""
    world = World()
    world.linger.answered(2, waiting=0)
    world.linger.answered(9, waiting=1)
    assert len(world.timers) == 1
    assert not world.linger.should_wait(2)
