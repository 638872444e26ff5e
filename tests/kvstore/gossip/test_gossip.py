"""Tests individual rules of the gossip protocol. tests/sim/gossip simulates whole clusters."""

from itertools import count

import pytest

from kvstore.gossip.config import Config
from kvstore.gossip.gossip import Gossip
from kvstore.gossip.messages import Kind, Message, State, Update


def member(size: int = 5) -> Gossip:
    """Return the gossip state of member 1, which has not heard from any peer yet."""
    node = Gossip(1, 100, lambda bound: 0, 0.0)
    node.set_members(range(1, size + 1))
    return node


def news(*updates: Update, sender: int = 2, incarnation: int = 5) -> Message:
    return Message(1, sender, incarnation, Kind.NEWS, updates=updates)


def test_update_about_an_older_incarnation_is_ignored() -> None:
    node = member()
    node.receive(0.0, news(Update(3, State.ALIVE, 7, 3)))
    node.receive(0.0, news(Update(3, State.DEAD, 6, 2)))
    assert node.records[3].state is State.ALIVE
    node.receive(0.0, news(Update(3, State.DEAD, 7, 2)))
    node.receive(0.0, news(Update(3, State.ALIVE, 7, 3)))  # only a newer incarnation can refute DEAD
    assert node.records[3].state is State.DEAD
    node.receive(9.0, news(sender=3, incarnation=8))
    assert node.records[3].state is State.ALIVE


def test_suspected_member_refutes_with_a_new_incarnation() -> None:
    node = member()
    ping = Message(1, 2, 5, Kind.PING, 77, updates=(Update(1, State.SUSPECT, 100, 3),))
    [answer] = node.receive(0.0, ping)
    assert (answer.kind, answer.number, answer.incarnation) == (Kind.ACK, 77, 101)
    assert Update(1, State.ALIVE, 101, 1) in answer.updates


def test_response_to_a_suspected_member_includes_the_suspicion() -> None:
    node = member()
    node.receive(0.0, news(Update(3, State.SUSPECT, 7, 2)))
    [answer] = node.receive(0.0, Message(1, 3, 7, Kind.PING, 1))
    assert Update(3, State.SUSPECT, 7, 1) in answer.updates


@pytest.mark.parametrize(("accusers", "seconds"), [(1, 24), (2, 12), (3, 4), (4, 4)])
def test_suspicion_times_out_sooner_with_more_confirmations(accusers: int, seconds: int) -> None:
    node = member(8)
    for accuser in range(2, 2 + accusers):
        node.receive(0.0, news(Update(8, State.SUSPECT, 7, accuser)))
    node.set_members(range(1, 9))
    ends = next(now for now in count() if node.tick(now) is not None and node.records[8].state is State.DEAD)
    assert abs(ends - seconds) <= 1


def test_member_that_hears_from_no_peer_reaches_the_worst_health_score() -> None:
    node = member()
    for tenth in range(400):
        node.tick(tenth / 10)
    assert node.view.health_score == Config().health_max


def test_messages_from_and_about_non_members_are_ignored() -> None:
    node = member(3)
    assert node.receive(0.0, Message(1, 9, 5, Kind.PING, 1)) == []
    node.receive(0.0, news(Update(9, State.ALIVE, 5, 9)))
    assert set(node.records) == {2, 3}


def test_indirect_probe_relays_an_ack_or_a_nack() -> None:
    node = member()
    [ping] = node.receive(0.0, Message(1, 2, 5, Kind.ASK, 33, about=4))
    assert (ping.to, ping.kind) == (4, Kind.PING)
    [answer] = node.receive(0.1, Message(1, 4, 5, Kind.ACK, ping.number))
    assert (answer.to, answer.kind, answer.number) == (2, Kind.ACK, 33)
    [ping] = node.receive(0.2, Message(1, 2, 5, Kind.ASK, 34, about=4))
    assert (2, Kind.NACK, 34) in [(one.to, one.kind, one.number) for one in node.tick(0.6)]
