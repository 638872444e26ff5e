"""Decides when the leader hands over to a voter with a higher --leader-priority. It does no I/O.

Leadership only moves to a strictly higher priority, so healthy members never pass it back and forth. If a handover
fails or does not last, the next one to the same voter is delayed with exponential backoff. Each member counts only its
own handovers, and nothing is replicated.

A preferred voter is passed over while it is unreachable, reaches no majority, lags, is stopping or has an alarm, and
its wait starts again when it has recovered. Writes pause during a handover, for at most an election timeout if the
voter does not respond. An operator ends the hold of `kvctl move-leader` early by moving the leadership to the preferred
member.

A stopping leader chooses the healthy voter with the highest priority, without the wait. That is the only handover for
priority with --autopilot=false. A priority does not affect which members are voters, and a learner's priority counts
only once it is promoted.
"""

from typing import Final, NamedTuple, final

from kvstore.store.autopilot.plan import ObservedMember, Plan

WAIT_SECONDS: Final = 10.0  # how long a voter must be healthy and keep up before the first handover to it
BACKOFF: Final = 4  # the wait is multiplied by this for each recent handover to the same voter
RECENT_SECONDS: Final = 3600.0
CHOSEN_SECONDS: Final = 600.0  # how long priorities are ignored after an operator has chosen the leader


class _Handover(NamedTuple):
    target: int
    time: float


@final
class LeaderPriority:
    def __init__(self, own: int) -> None:
        """`own` is this member's priority. This object keeps its state across terms."""
        self._own_priority = own
        self._handovers: list[_Handover] = []  # those of the last RECENT_SECONDS
        self._ready_since: dict[int, float] = {}  # by voter: since when it has been fit and has kept up
        self._chosen_term = 0  # the current term, if an operator has chosen its leader
        self._suspended_until = float("-inf")  # priorities are ignored until this time
        self.preferred: list[int] = []  # other eligible voters that have a priority, highest priority first

    def make_plans(
        self, now: float, term: int, members: list[ObservedMember], keeping_up_since: dict[int, float]
    ) -> list[Plan]:
        """Return a plan for each reachable voter with a higher priority. At most one plan transfers leadership.

        `keeping_up_since` maps each member to the time when it began to keep up with this leader.
        """
        self._note_operator_choice(now, term, members)
        self._handovers = [handover for handover in self._handovers if now - handover.time < RECENT_SECONDS]

        candidates = [member for member in members if _is_candidate(member)]
        candidates.sort(key=lambda voter: (-voter.priority, voter.id))
        self.preferred = [voter.id for voter in candidates if voter.id in keeping_up_since and not voter.unfit_reason]
        # A voter's wait restarts whenever it was not preferred at a poll, or has fallen behind since.
        self._ready_since = {
            voter: max(self._ready_since.get(voter, now), keeping_up_since[voter]) for voter in self.preferred
        }

        plans = []
        for member in members:
            if member.leads and self._own_priority:
                plans.append(Plan(member=member.id, text=f"leads with priority {self._own_priority}"))
        for voter in candidates:
            if voter.priority > self._own_priority:
                has_successor = any(plan.lead for plan in plans)
                plans.append(self._plan(now, voter, has_successor))
        return plans

    def not_leading(self) -> None:
        """Forget the preferred voters, since only a leader knows which members keep up."""
        self.preferred = []

    def handing_over(self, now: float, to: int) -> None:
        """Record a handover, whatever its outcome."""
        self._handovers.append(_Handover(to, now))
        self._ready_since.clear()

    def _note_operator_choice(self, now: float, term: int, members: list[ObservedMember]) -> None:
        """Suspend the priorities when a member first reports that an operator has chosen this term's leader."""
        if term == self._chosen_term:
            return
        if any(member.chosen_term == term for member in members):
            self._chosen_term = term
            self._suspended_until = now + CHOSEN_SECONDS
        else:
            self._chosen_term = 0
            self._suspended_until = float("-inf")

    def _plan(self, now: float, voter: ObservedMember, has_successor: bool) -> Plan:
        priority = f"has priority {voter.priority}"
        obstacle = self._why_not_ready(now, voter)
        if obstacle:
            return Plan(member=voter.id, text=f"{priority} and {obstacle}")
        if has_successor:
            return Plan(member=voter.id, text=f"{priority} and stays a follower")
        return Plan(member=voter.id, lead=True, text=f"{priority} and becomes the leader")

    def _why_not_ready(self, now: float, voter: ObservedMember) -> str:
        """Return why the voter cannot become the leader now, or "" if it can."""
        if voter.id not in self._ready_since:
            return f"stays a follower: {voter.unfit_reason or 'it is catching up'}"
        if now < self._suspended_until:
            return f"stays a follower for {self._suspended_until - now:.0f} s: an operator chose the leader"

        recent = [handover for handover in self._handovers if handover.target == voter.id]
        wait = WAIT_SECONDS * BACKOFF ** len(recent)
        seconds_left = self._ready_since[voter.id] + wait - now
        if seconds_left <= 0:
            return ""
        text = f"becomes the leader in {seconds_left:.0f} s if it keeps up"
        if recent:
            text += " (an earlier handover failed or did not last)"
        return text


def _is_candidate(member: ObservedMember) -> bool:
    """Whether the member is a reachable follower with a vote and a priority."""
    if member.is_learner or member.leads:
        return False
    return member.is_connected and member.priority != 0
