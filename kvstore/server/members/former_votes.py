"""What a member remembers of the votes that it has had. That decides how it behaves as a learner.

    DATA/was-voter      it has been a voter, so its clients still call it, and it keeps serving them
    DATA/lent-vote      it lost its vote to a clean stop, so it asks for a vote like a member that has joined

The member table has neither fact, since older releases could not apply them. A member that skips the loss of its vote
by a snapshot cannot tell a stop from a demotion, and then does not ask for a vote.
"""

from contextlib import suppress
from typing import Final, final

from kvstore.pb.command_pb2 import MemberChange
from kvstore.server.replica import Replica
from kvstore.state.cluster.members import Member
from raft.changes import Configurations

VOTED_FILE: Final = "was-voter"  # not written for the members of the bootstrap, which all were voters
LENT_FILE: Final = "lent-vote"


@final
class FormerVotes:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._folder = replica.config.data_dir
        initial_ids = [member.id for member in replica.cluster.first()]
        self.was_voter = replica.member_id in initial_ids or (self._folder / VOTED_FILE).exists()
        self.has_lent_vote = (self._folder / LENT_FILE).exists()
        self._changes: list[tuple[int, MemberChange]] = []  # the membership changes in the log, with their indexes

    def set_configurations(self, configurations: Configurations) -> None:
        self._changes = [(index, MemberChange.FromString(context)) for index, _, context in configurations if context]

    def update(self, own: Member) -> None:
        """Note this member's role in the applied state."""
        if not own.is_learner and not self.was_voter:
            self.was_voter = True
            self._mark(VOTED_FILE, is_set=True)

        has_lent_vote = own.is_learner and self._lost_vote_to_stop()
        if has_lent_vote != self.has_lent_vote:
            self.has_lent_vote = has_lent_vote
            self._mark(LENT_FILE, is_set=has_lent_vote)

    def _lost_vote_to_stop(self) -> bool:
        own_id = self._replica.member_id
        for index, change in reversed(self._changes):
            is_applied = index <= self._replica.store.applied_index
            if is_applied and own_id in (change.member.ID, change.replaces):
                return change.replaces == own_id and change.is_for_stop
        return self.has_lent_vote  # the log no longer has the change

    def _mark(self, name: str, *, is_set: bool) -> None:
        with suppress(OSError):  # this runs during apply, which must not fail
            if is_set:
                (self._folder / name).touch()
            else:
                (self._folder / name).unlink()
