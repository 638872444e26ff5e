"""The autopilot decides which membership change the leader should make, and why. It does no I/O.

    a learner with --vote-after that has kept up for that long --------> becomes a voter
    a voter that has long been unreachable, if there is such a learner -> becomes a learner and is replaced by it
    a voter beyond the target number ----------------------------------> becomes a learner, and can be promoted again

A learner keeps up if, at each poll, it has everything that was in the leader's log at the previous poll. So it may be a
second behind, whatever the write rate. If several learners keep up, the one whose zone has the fewest voters comes
first.

A learner stays on standby if there are enough voters, and is not added while a voter is unreachable: an additional
voter would need a larger majority, which might then be missing. Replacing the unreachable voter is safe, because the
number of voters stays the same and more of them are reachable.

If there are too many voters, those that have long been unreachable are demoted first. A reachable voter is demoted only
while all others keep up, since writes might otherwise wait for a lagging voter. It is chosen from the zone with the
most voters. The leader is never demoted, nor is a member that would refuse its clients as a learner.

Replacements can move all votes out of a zone. When the zone returns, one of its learners is promoted, so that there is
briefly one voter too many, and then a voter of the zone with the most voters is demoted.

A voter is unreachable if no member can reach it, according to gossip (failure_detector.py). The duration counts from
this leader's own observations: it restarts with a new leader, and after the leader was suspended.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, final

CUT_OFF: Final = "the leader does not reach it, but others do"
PAUSE_SECONDS: Final = 5.0  # observations are discarded if two polls are further apart than this
STEADY_SECONDS: Final = 3.0  # how long the other voters must keep up before a reachable voter is demoted


@dataclass(frozen=True, slots=True, kw_only=True)
class Seen:
    """A member as the leader sees it."""

    id: int
    name: str
    is_learner: bool
    answers: bool  # whether the member responds to the leader
    leads: bool = False
    is_reached: bool = False  # whether any member reaches it, even if the leader does not
    zone: str = ""  # its failure domain; members of one zone may fail together
    match_index: int  # the index of the last entry of the leader's log that the member has
    vote_after: float = 0.0  # seconds that a learner must keep up to be promoted; 0: no automatic promotion
    forwards: bool = False  # whether the member would still serve its clients as a learner
    priority: int = 0  # its --leader-priority
    unfit: str = ""  # why it should not become the leader now, or ""
    chosen_term: int = 0  # the last term whose leader an operator has chosen, as far as this member knows


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The autopilot's next step for one member."""

    member: int
    promote: bool = False  # whether to promote it now
    demote: bool = False  # whether to demote it now
    lead: bool = False  # whether to hand leadership to it now (leader_priority.py)
    text: str  # describes the step and its reason
    replaces: int = 0  # the voter that the promoted member replaces; 0 if the promotion adds a voter


@final
class Autopilot:
    def __init__(self, voters_max: int, replace_after: float = 0.0) -> None:
        """replace_after: how many seconds a voter must be unreachable before it is replaced; 0: never."""
        self._voters_max = voters_max
        self._replace_after = replace_after
        self._unreachable_since: dict[int, float] = {}  # keyed by voter
        self._looked = float("-inf")
        self._last_index = 0  # the leader's last log index at the previous poll
        self.keeps_up: dict[int, float] = {}  # for each member that kept up at the last poll, when it began to

    def look(self, now: float, last_index: int, members: Iterable[Seen], wanted: int = 0) -> list[Plan]:
        """Return a plan for each learner, each unreachable voter and one surplus voter.

        At most one of the plans promotes or demotes. `wanted` is the target number of voters; 0 if none is set, which
        allows up to `voters_max`.
        """
        if now - self._looked > PAUSE_SECONDS:
            self.keeps_up.clear()
            self._unreachable_since.clear()
            self._last_index = last_index
        members = list(members)
        learners = [one for one in members if one.is_learner]
        voters = [one for one in members if not one.is_learner]
        current = [one.id for one in members if one.answers and one.match_index >= self._last_index]
        self.keeps_up = {one: self.keeps_up.get(one, now) for one in current}
        away = [one for one in voters if not one.answers]
        self._unreachable_since = {
            one.id: self._unreachable_since.get(one.id, now) for one in away if not one.is_reached
        }
        self._looked = now
        self._last_index = last_index
        too_many = f"there are {len(voters)} voters, and {wanted} are wanted" if 0 < wanted < len(voters) else ""
        plans = [self._plan_unreachable(now, one, too_many) for one in away]
        if too_many and not away:
            plans.append(self._plan_surplus(now, voters, too_many))
        learners.sort(key=lambda learner: self._in_zone(now, learner, voters))
        plans += [self._plan_learner(now, last_index, one, voters, wanted) for one in learners]
        return _one_at_a_time(plans)

    def _in_zone(self, now: float, learner: Seen, voters: list[Seen]) -> int:
        """Return the number of voters in the learner's zone, not counting those that are due for replacement."""
        return sum([one.zone == learner.zone and not self._is_lost(now, one) for one in voters])

    def _is_lost(self, now: float, voter: Seen) -> bool:
        return 0 < self._replace_after <= now - self._unreachable_since.get(voter.id, now)

    def _plan_unreachable(self, now: float, voter: Seen, too_many: str) -> Plan:
        if voter.is_reached:
            return Plan(member=voter.id, text=f"stays a voter: {CUT_OFF}")
        unreachable = now - self._unreachable_since[voter.id]
        left = self._replace_after - unreachable
        if not self._replace_after:
            text = "stays a voter"
        elif too_many and left > 0:
            text = f"stays a voter for {left:.0f} s, then becomes a learner, as {too_many}"
        elif too_many:
            text = f"becomes a learner: it has been unreachable for {unreachable:.0f} s, and {too_many}"
            return Plan(member=voter.id, demote=True, text=text)
        elif left > 0:
            text = f"stays a voter for {left:.0f} s, then a learner that keeps up can take its vote"
        else:
            text = "stays a voter until a learner that keeps up can take its vote"
        return Plan(member=voter.id, text=text + _what_to_do(voter))

    def _plan_surplus(self, now: float, voters: list[Seen], too_many: str) -> Plan:
        """Choose the voter to demote when there are too many and all are reachable."""
        others = [one for one in voters if not one.leads]
        able = [one for one in others if one.forwards]
        if not able:
            text = (
                f"stays a voter, although {too_many}: as a learner it would refuse its clients; start it with "
                f"--learner-forwards, or `kvctl member remove {others[0].id:x}`"
            )
            return Plan(member=others[0].id, text=text)
        zones = [one.zone for one in voters]
        chosen = max(able, key=lambda one: (one.id not in self.keeps_up, zones.count(one.zone), one.vote_after > 0))
        unsteady = {one.id for one in voters if now - self.keeps_up.get(one.id, now) < STEADY_SECONDS}
        waits = " and ".join([one.name for one in voters if one.id in unsteady - {chosen.id}])
        if waits:
            return Plan(member=chosen.id, text=f"becomes a learner when {waits} can be relied on, as {too_many}")
        where = f"; zone {chosen.zone} has {zones.count(chosen.zone)} of them" if chosen.zone else ""
        return Plan(member=chosen.id, demote=True, text=f"becomes a learner: {too_many}{where}")

    def _plan_learner(self, now: float, last_index: int, learner: Seen, voters: list[Seen], wanted: int) -> Plan:
        waits = self._not_ready(now, last_index, learner)
        if waits:
            return Plan(member=learner.id, text=waits)
        away = [one for one in voters if not one.answers]
        lost = [one for one in away if self._is_lost(now, one)]
        beside = self._in_zone(now, learner, voters)
        where = f"; zone {learner.zone} has {beside or 'no'} other voter{'s' * (beside != 1)}" if learner.zone else ""
        if lost and not 0 < wanted < len(voters):
            unreachable = now - self._unreachable_since[lost[0].id]
            text = f"takes the vote of {lost[0].name}, which has been unreachable for {unreachable:.0f} s{where}"
            return Plan(member=learner.id, promote=True, text=text, replaces=lost[0].id)
        waits = self._no_room(learner, voters, away, wanted)
        text = waits or f"becomes a voter: it has kept up for {learner.vote_after:g} s{where}"
        return Plan(member=learner.id, promote=not waits, text=text)

    def _not_ready(self, now: float, last_index: int, learner: Seen) -> str:
        """Return why the learner cannot become a voter now, or "" if it can."""
        if not learner.answers:
            return f"stays a learner{f': {CUT_OFF}' if learner.is_reached else _what_to_do(learner)}"
        if not learner.vote_after:
            return f"stays a learner until `kvctl member promote {learner.id:x}`: automatic promotion is off for it"
        since = self.keeps_up.get(learner.id)
        if since is None:
            return f"stays a learner: it is catching up and {last_index - learner.match_index:,} log entries behind"
        left = learner.vote_after - (now - since)
        return f"becomes a voter in {left:.0f} s if it keeps up" if left > 0 else ""

    def _no_room(self, learner: Seen, voters: list[Seen], away: list[Seen], wanted: int) -> str:
        """Return why no voter should be added, or "" if one may be."""
        if len(voters) >= (wanted or self._voters_max) and not (len(voters) == wanted and _spreads(learner, voters)):
            why = f", and {wanted} are wanted" if wanted else " (--voters-max)"
            return f"is a standby learner: there are {len(voters)} voters{why}"
        names = " and ".join([one.name for one in away])
        return f"stays a learner while {names} {'are' if len(away) > 1 else 'is'} unreachable" if away else ""


def _spreads(learner: Seen, voters: list[Seen]) -> bool:
    """Whether promoting the learner and demoting some voter would spread the votes more evenly over the zones."""
    zones = [one.zone for one in voters]
    # The move helps only if another zone has at least two voters more than the learner's zone.
    least = zones.count(learner.zone) + 2
    able = [one.zone for one in voters if one.zone and one.forwards and not one.leads]
    return bool(learner.zone) and any(zones.count(zone) >= least for zone in able)


def _one_at_a_time(plans: list[Plan]) -> list[Plan]:
    """Keep the first promotion or demotion, and postpone the others to be reconsidered at a later poll."""
    happen = [plan for plan in plans if plan.promote or plan.demote]
    return [
        Plan(member=plan.member, text=f"becomes a {'voter' if plan.promote else 'learner'} after the others")
        if plan in happen[1:]
        else plan
        for plan in plans
    ]


def _what_to_do(member: Seen) -> str:
    return f": start it, or if it is gone for good, `kvctl member remove {member.id:x}`"
