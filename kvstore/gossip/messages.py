"""The messages of the gossip protocol, and the updates about members that they carry."""

from enum import IntEnum
from typing import NamedTuple


class State(IntEnum):
    """What is known of a member. With the same incarnation, the higher one counts."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2


class Kind(IntEnum):
    NEWS = 0  # only the updates
    PING = 1
    ACK = 2  # to a ping, or to ASK: `about` has answered
    ASK = 3  # to ping `about`
    NACK = 4  # to ASK: `about` has not answered yet, but the asked member does


class Update(NamedTuple):
    member: int
    state: State
    incarnation: int
    by: int  # who has found it out


class Message(NamedTuple):
    to: int
    sender: int
    incarnation: int  # of the sender: a message also says that its sender is alive
    kind: Kind
    number: int = 0  # of the ping or ASK that is meant
    about: int = 0
    updates: tuple[Update, ...] = ()
