"""The autopilot decides which membership change the leader should make, and why. It does no I/O.

    a learner with --vote-after that has kept up for that long --------> becomes a voter
    a voter that has long been unreachable, if there is such a learner -> becomes a learner and is replaced by it
    a voter beyond the target number ----------------------------------> becomes a learner, and can be promoted again
    any member that has been unreachable for --remove-after -----------> is removed

A voter that does not respond to the leader is *disconnected*, which is enough to hold up other changes. To be replaced
or demoted, it must be *unreachable*: according to gossip (failure_detector.py), no other member reaches it either. The
duration counts from this leader's own observations: it restarts with a new leader, and after the leader was suspended.

A learner keeps up if, at each poll, it has everything that was in the leader's log at the previous poll, and is under
no suspicion of corruption. So it may be a second behind, whatever the write rate. If several learners keep up, the one
whose zone has the fewest voters comes first.

A learner stays on standby if there are enough voters, and is not added while a voter is disconnected: an additional
voter would need a larger majority, which might then be missing. Replacing the unreachable voter is safe, because the
number of voters stays the same and more of them are reachable.

If there are too many voters, those that have long been unreachable are demoted first. A reachable voter is demoted only
while all others keep up, since writes might otherwise wait for a lagging voter. It is chosen from the zone with the
most voters. The leader is never demoted, nor is a member that would refuse its clients as a learner.

Replacements can move all votes out of a zone. When the zone returns, one of its learners is promoted, so that there is
briefly one voter too many, and then a voter of the zone with the most voters is demoted.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final, final

CUT_OFF: Final = "the leader does not reach it, but others do"
PAUSE_SECONDS: Final = 5.0  # observations are discarded if two polls are further apart than this
STEADY_SECONDS: Final = 3.0  # how long the other voters must keep up before a reachable voter is demoted


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedMember:
    """A member as the leader sees it."""

    id: int
    name: str
    is_learner: bool
    is_connected: bool  # whether the member responds to the leader
    leads: bool = False
    is_reached_by_any: bool = False  # whether any member reaches it, even if the leader does not
    zone: str = ""  # its failure domain; members of one zone may fail together
    match_index: int  # the index of the last entry of the leader's log that the member has stored and applied
    may_be_corrupt: bool = False  # whether its data may be corrupt
    is_disk_nearly_full: bool = False
    vote_after: float = 0.0  # seconds that a learner must keep up to be promoted; 0: no automatic promotion
    serves_as_learner: bool = False  # whether the member would still serve its clients as a learner
    priority: int = 0  # its --leader-priority
    unfit_reason: str = ""  # why it should not become the leader now, or ""
    chosen_term: int = 0  # the last term whose leader an operator has chosen, as far as this member knows


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The autopilot's next step for one member."""

    member: int
    promote: bool = False  # whether to promote it now
    demote: bool = False  # whether to demote it now
    remove: bool = False  # whether to remove it now
    lead: bool = False  # whether to hand leadership to it now (leader_priority.py)
    text: str  # describes the step and its reason
    replaces: int = 0  # the voter that the promoted member replaces; 0 if the promotion adds a voter

    @property
    def changes_membership(self) -> bool:
        return self.promote or self.demote or self.remove


@final
class Autopilot:
    def __init__(self, voters_max: int, replace_after: float = 0.0, remove_after: float = 0.0) -> None:
        """An unreachable member is replaced and removed after these numbers of seconds; 0 means never."""
        self._voters_max = voters_max
        self._replace_after = replace_after
        self._remove_after = remove_after
        self._unreachable_since: dict[int, float] = {}  # keyed by member
        self._polled_at = float("-inf")
        self._previous_last_index = 0  # the leader's last log index at the previous poll
        # For each member that kept up at the last poll: the time since which it has done so.
        self.keeping_up_since: dict[int, float] = {}

    def make_plans(self, now: float, last_index: int, members: Iterable[ObservedMember], target: int = 0) -> list[Plan]:
        """Return a plan for each learner, each disconnected voter and one surplus voter.

        At most one of the plans changes the membership. `target` is the target number of voters; 0 if none is set,
        which allows up to `voters_max`.
        """
        members = list(members)
        self._observe(now, last_index, members)
        learners = [member for member in members if member.is_learner]
        voters = [member for member in members if not member.is_learner]
        disconnected = _disconnected(voters)

        plans = [self._plan_disconnected(now, voter, voters, target) for voter in disconnected]
        if _has_surplus(voters, target) and not disconnected:
            plans.append(self._plan_surplus(now, voters, target))
        learners.sort(key=lambda learner: self._voters_in_zone(now, learner, voters))
        plans += [self._plan_learner(now, last_index, learner, voters, target) for learner in learners]
        return _one_at_a_time([self._with_removal(now, plan) for plan in plans])

    def _observe(self, now: float, last_index: int, members: list[ObservedMember]) -> None:
        """Note since when each member has kept up, or has been unreachable."""
        if now - self._polled_at > PAUSE_SECONDS:
            self.keeping_up_since.clear()
            self._unreachable_since.clear()
            self._previous_last_index = last_index

        keeping_up_since = {}
        unreachable_since = {}
        for member in members:
            if member.is_connected:
                is_unsound = member.may_be_corrupt or member.is_disk_nearly_full
                if member.match_index >= self._previous_last_index and not is_unsound:
                    keeping_up_since[member.id] = self.keeping_up_since.get(member.id, now)
            elif not member.is_reached_by_any:
                unreachable_since[member.id] = self._unreachable_since.get(member.id, now)

        self.keeping_up_since = keeping_up_since
        self._unreachable_since = unreachable_since
        self._polled_at = now
        self._previous_last_index = last_index

    def _with_removal(self, now: float, plan: Plan) -> Plan:
        """Remove the plan's member if it has been unreachable for long enough, or add when that will happen."""
        if self._remove_after <= 0 or plan.member not in self._unreachable_since:
            return plan
        seconds = now - self._unreachable_since[plan.member]
        if seconds < self._remove_after:
            return replace(plan, text=f"{plan.text}; it is removed in {self._remove_after - seconds:.0f} s")
        return Plan(member=plan.member, remove=True, text=f"is removed: it has been unreachable for {seconds:.0f} s")

    def _voters_in_zone(self, now: float, learner: ObservedMember, voters: list[ObservedMember]) -> int:
        """Return the number of voters in the learner's zone, not counting those that are due for replacement."""
        zones = [voter.zone for voter in voters if not self._is_due_for_replacement(now, voter)]
        return zones.count(learner.zone)

    def _is_due_for_replacement(self, now: float, voter: ObservedMember) -> bool:
        """Whether the voter has been unreachable for long enough to be replaced."""
        if self._replace_after <= 0:
            return False
        return now - self._unreachable_since.get(voter.id, now) >= self._replace_after

    def _plan_disconnected(self, now: float, voter: ObservedMember, voters: list[ObservedMember], target: int) -> Plan:
        """Demote a voter that has long been unreachable if there are too many. Otherwise say why it stays."""
        if voter.is_reached_by_any:
            return Plan(member=voter.id, text=f"stays a voter: {CUT_OFF}")

        seconds = now - self._unreachable_since[voter.id]
        seconds_left = self._replace_after - seconds
        has_surplus = _has_surplus(voters, target)
        surplus_text = _describe_surplus(voters, target)
        if self._replace_after and has_surplus and seconds_left <= 0:
            text = f"becomes a learner: it has been unreachable for {seconds:.0f} s, and {surplus_text}"
            return Plan(member=voter.id, demote=True, text=text)

        if not self._replace_after:  # automatic replacement is off
            text = "stays a voter"
        elif has_surplus:
            text = f"stays a voter for {seconds_left:.0f} s, then becomes a learner, as {surplus_text}"
        elif seconds_left > 0:
            text = f"stays a voter for {seconds_left:.0f} s, then a learner that keeps up can take its vote"
        else:
            text = "stays a voter until a learner that keeps up can take its vote"
        return Plan(member=voter.id, text=text + _what_to_do(voter))

    def _plan_surplus(self, now: float, voters: list[ObservedMember], target: int) -> Plan:
        """Choose the voter to demote when there are too many and all are connected."""
        surplus_text = _describe_surplus(voters, target)
        followers = [voter for voter in voters if not voter.leads]
        candidates = [voter for voter in followers if voter.serves_as_learner]
        if not candidates:
            text = (
                f"stays a voter, although {surplus_text}: as a learner it would refuse its clients; start it with "
                f"--learner-forwards, or `kvctl member remove {followers[0].id:x}`"
            )
            return Plan(member=followers[0].id, text=text)

        zones = [voter.zone for voter in voters]

        def demotion_rank(voter: ObservedMember) -> tuple[bool, int, bool]:
            """The voter with the highest rank is demoted. Earlier items of the tuple weigh more."""
            is_lagging = voter.id not in self.keeping_up_since
            can_be_promoted_again = voter.vote_after > 0
            return is_lagging, zones.count(voter.zone), can_be_promoted_again

        chosen = max(candidates, key=demotion_rank)
        remaining = [voter for voter in voters if voter.id != chosen.id]
        unsteady = [voter for voter in remaining if now - self.keeping_up_since.get(voter.id, now) < STEADY_SECONDS]
        if unsteady:
            text = f"becomes a learner when {_names(unsteady)} can be relied on, as {surplus_text}"
            return Plan(member=chosen.id, text=text)

        text = f"becomes a learner: {surplus_text}"
        if chosen.zone:
            text += f"; zone {chosen.zone} has {zones.count(chosen.zone)} of them"
        return Plan(member=chosen.id, demote=True, text=text)

    def _plan_learner(
        self, now: float, last_index: int, learner: ObservedMember, voters: list[ObservedMember], target: int
    ) -> Plan:
        obstacle = self._why_not_ready(now, last_index, learner)
        if obstacle:
            return Plan(member=learner.id, text=obstacle)

        zone_note = _describe_zone(learner.zone, self._voters_in_zone(now, learner, voters))
        replaceable = [voter for voter in _disconnected(voters) if self._is_due_for_replacement(now, voter)]
        if replaceable and not _has_surplus(voters, target):
            replaced = replaceable[0]
            seconds = now - self._unreachable_since[replaced.id]
            text = f"takes the vote of {replaced.name}, which has been unreachable for {seconds:.0f} s{zone_note}"
            return Plan(member=learner.id, promote=True, text=text, replaces=replaced.id)

        obstacle = self._why_no_vacancy(learner, voters, target)
        if obstacle:
            return Plan(member=learner.id, text=obstacle)
        text = f"becomes a voter: it has kept up for {learner.vote_after:g} s{zone_note}"
        return Plan(member=learner.id, promote=True, text=text)

    def _why_not_ready(self, now: float, last_index: int, learner: ObservedMember) -> str:
        """Return why the learner cannot become a voter now, or "" if it can."""
        if not learner.is_connected:
            return "stays a learner" + (f": {CUT_OFF}" if learner.is_reached_by_any else _what_to_do(learner))
        if learner.is_disk_nearly_full:
            return "stays a learner: its disk is nearly full"
        if not learner.vote_after:
            return f"stays a learner until `kvctl member promote {learner.id:x}`: automatic promotion is off for it"
        if learner.may_be_corrupt:
            return "stays a learner: it is under suspicion of corruption, or is still checking its store"

        since = self.keeping_up_since.get(learner.id)
        if since is None:
            return f"stays a learner: it is catching up and {last_index - learner.match_index:,} log entries behind"
        seconds_left = learner.vote_after - (now - since)
        return f"becomes a voter in {seconds_left:.0f} s if it keeps up" if seconds_left > 0 else ""

    def _why_no_vacancy(self, learner: ObservedMember, voters: list[ObservedMember], target: int) -> str:
        """Return why no voter should be added, or "" if one may be."""
        has_enough = len(voters) >= (target or self._voters_max)  # a target of 0 means that none is set
        rebalances_zones = len(voters) == target and _improves_spread(learner, voters)
        if has_enough and not rebalances_zones:
            limit = f", and {target} are wanted" if target else " (--voters-max)"
            return f"is a standby learner: there are {len(voters)} voters{limit}"

        disconnected = _disconnected(voters)
        if not disconnected:
            return ""
        # To the operator, a disconnected voter is simply unreachable.
        verb = "are" if len(disconnected) > 1 else "is"
        return f"stays a learner while {_names(disconnected)} {verb} unreachable"


def _disconnected(voters: list[ObservedMember]) -> list[ObservedMember]:
    return [voter for voter in voters if not voter.is_connected]


def _improves_spread(learner: ObservedMember, voters: list[ObservedMember]) -> bool:
    """Whether promoting the learner and demoting some voter would spread the votes more evenly over the zones."""
    if not learner.zone:
        return False
    zones = [voter.zone for voter in voters]
    demotable = [voter for voter in voters if voter.serves_as_learner and not voter.leads]
    # The move helps only if another zone has at least two voters more than the learner's zone.
    crowded = zones.count(learner.zone) + 2
    return any(zones.count(voter.zone) >= crowded for voter in demotable if voter.zone)


def _one_at_a_time(plans: list[Plan]) -> list[Plan]:
    """Keep the first change of the membership, and postpone the others to be reconsidered at a later poll."""
    changes = [plan for plan in plans if plan.changes_membership]
    return [_postponed(plan) if plan in changes[1:] else plan for plan in plans]


def _postponed(plan: Plan) -> Plan:
    if plan.remove:
        return Plan(member=plan.member, text="is removed after the others")
    role = "voter" if plan.promote else "learner"
    return Plan(member=plan.member, text=f"becomes a {role} after the others")


def _has_surplus(voters: list[ObservedMember], target: int) -> bool:
    return target != 0 and len(voters) > target


def _describe_surplus(voters: list[ObservedMember], target: int) -> str:
    return f"there are {len(voters)} voters, and {target} are wanted"


def _describe_zone(zone: str, voters: int) -> str:
    if not zone:
        return ""
    if voters == 1:
        return f"; zone {zone} has 1 other voter"
    return f"; zone {zone} has {voters or 'no'} other voters"


def _names(members: list[ObservedMember]) -> str:
    return " and ".join([member.name for member in members])


def _what_to_do(member: ObservedMember) -> str:
    return f": start it, or if it is gone for good, `kvctl member remove {member.id:x}`"
