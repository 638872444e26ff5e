"""Votes: follows the voters through the committed log, and checks each change against the manual's rules.

It uses only what the operator knows: each member's flags, and what has happened to it.
"""

from collections.abc import Callable
from typing import Final, NamedTuple, final

from raft.core.membership import decode_configuration
from raft.testing.loop import SECOND
from raft.types import Entry, EntryKind
from tests.sim.member.member import Member
from tests.sim.member.world import World

_NOTICED: Final = 2 * SECOND  # a shorter run between two outages may fall between the polls of the leader
_LAST_REQUEST: Final = 3 * SECOND  # how long the leader may still work on the request of a member that has stopped


class Ailment(NamedTuple):
    description: str  # continues "while ..."
    persists: Callable[[], bool] = lambda: True


@final
class Votes:
    def __init__(self, world: World) -> None:
        self._world = world
        self.voters = list(world.members)
        self.vote_after: dict[Member, str | None] = {}  # each member's flag, or None if it has none
        self.ailments: dict[Member, Ailment] = {}
        self._down_since: dict[Member, int] = {}  # the beginning of each member's last outage
        self._up_since: dict[Member, int] = {}  # has no member that is down
        self.stopping: list[Member] = []  # from SIGTERM until the member is back
        self._stop_ends: dict[Member, int] = {}  # until when each member's last stop may move its vote
        self.is_shrinking = False  # the operator wants fewer voters than there are
        self._lost_to_own_stop: set[Member] = set()
        self._lost_during_stop: set[Member] = set()
        world.on_commit.append(self._check)

    @property
    def learners(self) -> list[Member]:
        return [member for member in self._world.members if member not in self.voters]

    @property
    def quorum(self) -> int:
        return len(self.voters) // 2 + 1

    def is_well(self, member: Member) -> bool:
        return member in self._up_since and member not in self.ailments

    def note_start(self, member: Member) -> None:
        self._up_since[member] = self._world.loop.now

    def note_exit(self, member: Member) -> None:
        now = self._world.loop.now
        if now - self._up_since.pop(member, now) > _NOTICED or member not in self._down_since:
            self._down_since[member] = now
        if member in self.stopping:
            self._stop_ends[member] = now + _LAST_REQUEST

    def standbys(self) -> list[Member]:
        """Return the learners that must take a vote if the cluster needs them."""
        return [one for one in self.learners if self.is_well(one) and self._wants_vote(one, self._lost_to_own_stop)]

    def _wants_vote(self, member: Member, lenders: set[Member]) -> bool:
        flag = self.vote_after[member]
        return member in lenders if flag is None else flag != "0"

    def _check(self, entry: Entry) -> None:
        if entry.kind is not EntryKind.CONFIGURATION:
            return
        configuration, _ = decode_configuration(entry.data)
        voters = [member for member in self._world.members if member.id in configuration.voters]
        for member in self._world.members:
            if member in voters and member not in self.voters:
                self._check_gain(member)
            elif member in self.voters and member not in voters:
                self._check_loss(member)
        self.voters = voters

    def _check_gain(self, member: Member) -> None:
        world = self._world
        member.note("gets a vote")
        ailment = self.ailments.get(member)
        if ailment is not None and ailment.persists():
            world.complain(f"a vote went to an unsound member: {member.name} got it while {ailment.description}")
        elif self.vote_after[member] == "0":
            world.complain(f"{member.name} got a vote by itself, although it has vote-after=0")
        elif not self._wants_vote(member, self._lost_during_stop):
            world.complain(f"{member.name} got a vote by itself, although it has no vote-after and lost none to a stop")
        if member in self._lost_to_own_stop:
            world.mark("lent_vote_returned")
        self._lost_to_own_stop.discard(member)
        self._lost_during_stop.discard(member)

    def _check_loss(self, member: Member) -> None:
        world = self._world
        member.note("loses its vote")
        is_back = world.loop.now - self._up_since.get(member, world.loop.now) > _NOTICED
        seconds = 0 if is_back else (world.loop.now - self._down_since.get(member, world.loop.now)) / SECOND
        replace_after = member.config.replace_after
        if self.stopping or world.loop.now < self._stop_ends.get(member, 0):
            self._lost_during_stop.add(member)
            if member in self.stopping and seconds < replace_after:
                self._lost_to_own_stop.add(member)
        elif seconds < replace_after and not self.is_shrinking:
            world.complain(
                f"a voter was replaced too early: {member.name} lost its vote after {seconds:.1f} s of being down, "
                f"and replace-after is {replace_after:g} s"
            )
