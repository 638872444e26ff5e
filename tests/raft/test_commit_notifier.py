"""Tests that a heartbeat that only announces a commit index is held back briefly, in case an append can carry it."""

import pytest

from raft.messages import AppendEntries, Heartbeat, HeartbeatResponse, Message
from raft.types import Entry
from tests.raft.notifier_world import World


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    world = World()
    monkeypatch.setattr("raft.commit_notifier.get_running_loop", lambda: world)
    return world


def quiet(to: int, commit: int = 5) -> Heartbeat:
    return Heartbeat(to, 1, 2, commit, quiet=True)


def append(to: int) -> AppendEntries:
    return AppendEntries(to, 1, 2, 4, 2, [Entry(5, 2, b"x")], 5)


def test_announcement_of_the_stored_index_is_never_held(world: World) -> None:
    announcement: list[Message] = [Heartbeat(2, 1, 2, 5, quiet=True, stored_index=6)]
    assert world.notifier.hold(announcement, 7) == announcement


def test_held_heartbeat_is_sent_after_the_delay_once_everything_is_applied(world: World) -> None:
    news = world.notifier
    others: list[Message] = [append(3), HeartbeatResponse(4, 1, 2), Heartbeat(5, 1, 2, 5)]
    assert news.hold([quiet(2), *others], 7) == others
    assert news.due(applied=False, tick=7) == []
    newer = quiet(2, 6)
    assert news.hold([newer], 7) == []
    assert news.due(applied=True, tick=7) == [], "the next append may tell it"
    world.pass_time()
    assert world.woken == 1
    assert news.due(applied=False, tick=7) == []
    assert news.due(applied=True, tick=7) == [newer]
    assert news.due(applied=True, tick=8) == []


def test_delay_is_measured_from_the_oldest_heartbeat_that_is_still_held(world: World) -> None:
    news = world.notifier
    news.hold([quiet(2)], 7)
    news.hold([append(2)], 7)
    newer = quiet(2, 6)
    news.hold([newer], 7)
    world.pass_time()
    assert news.due(applied=True, tick=7) == [], "it has just begun to wait"
    world.pass_time()
    assert news.due(applied=True, tick=7) == [newer]
    assert world.timer is None, "nothing waits"
    news.hold([quiet(2)], 7)
    news.hold([append(2)], 7)
    world.pass_time()
    assert world.timer is None
    assert world.woken == 1


def test_heartbeat_is_held_no_longer_than_a_tick(world: World) -> None:
    news = world.notifier
    first = quiet(2)
    news.hold([first], 7)
    second = quiet(3)
    news.hold([second], 8)
    assert news.due(applied=False, tick=8) == [first, second]


def test_append_or_regular_heartbeat_replaces_the_held_heartbeat(world: World) -> None:
    news = world.notifier
    third = quiet(4)
    news.hold([quiet(2), quiet(3), third], 7)
    answered: list[Message] = [append(2), Heartbeat(3, 1, 2, 5)]
    assert news.hold(answered, 7) == answered
    world.pass_time()
    assert news.due(applied=True, tick=7) == [third]


def test_held_heartbeat_is_released_when_its_follower_forwards_a_request(world: World) -> None:
    held = quiet(2)
    assert world.notifier.hold([held], 7) == []
    world.notifier.forwarded(2, 7)
    assert world.notifier.due(applied=True, tick=7) == [held]


def test_follower_that_forwarded_requests_gets_the_commit_index_immediately(world: World) -> None:
    news = world.notifier
    news.forwarded(2, 7)
    first = quiet(2)
    second = quiet(2, 6)
    third = quiet(2, 7)
    other = quiet(3)
    assert news.hold([first, other], 7) == [first]
    assert news.hold([second], 8) == [second]
    assert news.hold([third], 9) == []
    world.pass_time()
    assert news.due(applied=True, tick=9) == [other, third]
