"""The messages of the gossip protocol, and the updates about members that they carry."""

from enum import IntEnum
from typing import NamedTuple


class State(IntEnum):
    """The state of a member. Of two updates with the same incarnation, the higher state wins."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2


class Kind(IntEnum):
    NEWS = 0  # carries only updates
    PING = 1
    ACK = 2  # the response to PING, or to ASK if the member `about` has responded
    ASK = 3  # requests an indirect ping of the member `about`
    NACK = 4  # the response to ASK if the member `about` has not responded in time


class Update(NamedTuple):
    member: int
    state: State
    incarnation: int
    by: int  # the member that made the observation


class Message(NamedTuple):
    to: int
    sender: int
    incarnation: int  # the sender's incarnation; every message implies that its sender is alive
    kind: Kind
    number: int = 0  # identifies the PING or ASK that this message is or responds to
    about: int = 0
    updates: tuple[Update, ...] = ()
