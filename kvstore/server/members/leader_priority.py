"""Decides when the leader hands over to a voter with a higher --leader-priority. It does no I/O.

Leadership only moves to a strictly higher priority, so healthy members never pass it back and forth. If a handover
fails or does not last, the next one to the same voter is delayed with exponential backoff. Each member counts only its
own handovers, and nothing is replicated.
"""

from typing import Final, final

from kvstore.server.members.autopilot import Plan, Seen

WAIT_SECONDS: Final = 10.0  # how long a voter must be healthy and keep up before the first handover to it
BACKOFF: Final = 4  # the wait is multiplied by this for each recent handover to the same voter
RECENT_SECONDS: Final = 3600.0
CHOSEN_SECONDS: Final = 600.0  # how long priorities are ignored after an operator has chosen the leader


@final
class LeaderPriority:
    def __init__(self, own: int) -> None:
        """`own` is this member's priority. This object keeps its state across terms."""
        self._own = own
        self._handovers: list[tuple[int, float]] = []  # the target and the time of each recent handover
        self._ready_since: dict[int, float] = {}  # keyed by voter
        self._held_term = 0
        self._held_until = float("-inf")
        self.preferred: list[int] = []  # other eligible voters that have a priority, highest priority first

    def look(self, now: float, term: int, members: list[Seen], keeps_up: dict[int, float]) -> list[Plan]:
        """Return a plan for each reachable voter with a higher priority. At most one plan transfers leadership.

        `keeps_up` maps each member to the time when it began to keep up with this leader.
        """
        if term != self._held_term:
            is_chosen = any(one.chosen_term == term for one in members)
            self._held_term, self._held_until = (term, now + CHOSEN_SECONDS) if is_chosen else (0, float("-inf"))
        self._handovers = [(to, at) for to, at in self._handovers if now - at < RECENT_SECONDS]
        voters = [one for one in members if one.priority and one.answers and not (one.is_learner or one.leads)]
        voters.sort(key=lambda one: (-one.priority, one.id))
        self.preferred = [one.id for one in voters if one.id in keeps_up and not one.unfit]
        self._ready_since = {one: max(self._ready_since.get(one, now), keeps_up[one]) for one in self.preferred}
        plans = [
            Plan(member=one.id, text=f"leads with priority {self._own}") for one in members if one.leads and self._own
        ]
        for one in [one for one in voters if one.priority > self._own]:
            waits = self._not_ready(now, one) or ("stays a follower" if any(plan.lead for plan in plans) else "")
            text = f"has priority {one.priority} and {waits or 'becomes the leader'}"
            plans.append(Plan(member=one.id, lead=not waits, text=text))
        return plans

    def not_leading(self) -> None:
        """Forget the preferred voters, since only a leader knows which members keep up."""
        self.preferred = []

    def handing_over(self, now: float, to: int) -> None:
        """Record a handover, whatever its outcome."""
        self._handovers.append((to, now))
        self._ready_since.clear()

    def _not_ready(self, now: float, voter: Seen) -> str:
        """Return why the voter cannot become the leader now, or "" if it can."""
        if voter.id not in self._ready_since:
            return f"stays a follower: {voter.unfit or 'it is catching up'}"
        if now < self._held_until:
            return f"stays a follower for {self._held_until - now:.0f} s: an operator chose the leader"
        recent = sum([to == voter.id for to, _ in self._handovers])
        left = self._ready_since[voter.id] + WAIT_SECONDS * BACKOFF**recent - now
        why = " (an earlier handover failed or did not last)" if recent else ""
        return f"becomes the leader in {left:.0f} s if it keeps up{why}" if left > 0 else ""
