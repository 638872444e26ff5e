"""Tests when the autopilot promotes or demotes a member, and the status text that it reports until then."""

from collections.abc import Iterable
from dataclasses import replace
from random import Random
from typing import Any

import pytest

from kvstore.store.autopilot.plan import Autopilot, ObservedMember, Plan


def voters(count: int, silent: int = 0) -> list[ObservedMember]:
    return [
        ObservedMember(id=one, name=f"m{one}", is_learner=False, is_connected=one > silent, match_index=0)
        for one in range(1, count + 1)
    ]


def learner(match: int, *, id_: int = 9, vote_after: float = 10.0, is_connected: bool = True) -> ObservedMember:
    return ObservedMember(
        id=id_, name=f"m{id_}", is_learner=True, is_connected=is_connected, match_index=match, vote_after=vote_after
    )


def looks(pilot: Autopilot, times: Iterable[int], others: list[ObservedMember], behind: int = 0) -> Plan:
    """Poll the autopilot at each of `times` while the log grows by 100 entries a second. Return the last plan."""
    plans = [pilot.make_plans(now, 100 * now, [*others, learner(100 * now - behind)]) for now in times]
    return plans[-1][-1]


def test_caught_up_learner_is_promoted_after_its_waiting_time() -> None:
    pilot = Autopilot(7)
    assert looks(pilot, range(10), voters(3)).text == "becomes a voter in 1 s if it keeps up"
    assert looks(pilot, [10], voters(3)).promote


def test_learner_may_lag_by_at_most_one_poll_to_be_promoted() -> None:
    # Promotion takes one extra poll, because the first poll counts the learner as lagging.
    assert looks(Autopilot(7), range(11), voters(3), behind=99).promote is False
    assert looks(Autopilot(7), range(12), voters(3), behind=99).promote
    plan = looks(Autopilot(7), range(100), voters(3), behind=101)
    assert plan.text == "stays a learner: it is catching up and 101 log entries behind"


def test_waiting_time_restarts_if_a_learner_lags_or_is_unreachable() -> None:
    pilot = Autopilot(7)
    looks(pilot, range(10), voters(3))
    looks(pilot, [10], voters(3), behind=500)
    assert looks(pilot, range(11, 21), voters(3)).promote is False
    assert looks(pilot, [21], voters(3)).promote
    assert (
        "stays a learner: start it"
        in pilot.make_plans(22, 2200, [*voters(3), learner(2200, is_connected=False)])[0].text
    )


def test_waiting_time_restarts_after_the_leader_was_suspended() -> None:
    pilot = Autopilot(7)
    looks(pilot, range(5), voters(3))
    assert looks(pilot, [60], voters(3)).text == "becomes a voter in 10 s if it keeps up"


def test_voter_is_not_replaced_while_other_members_can_reach_it() -> None:
    pilot = Autopilot(7, replace_after=5.0)
    cut_off = replace(voters(1, silent=1)[0], is_reached_by_any=True)
    others = [cut_off, *voters(3)[1:]]
    assert looks(pilot, range(100), others).text == "stays a learner while m1 is unreachable"
    plan = pilot.make_plans(100, 10_000, [*others, learner(10_000)])[0]
    assert plan.text == "stays a voter: the leader does not reach it, but others do"
    assert looks(pilot, range(101, 106), [replace(cut_off, is_reached_by_any=False), *others[1:]]).promote is False
    assert looks(pilot, [106], [replace(cut_off, is_reached_by_any=False), *others[1:]]).replaces == 1


def test_replacement_voter_is_chosen_from_a_zone_without_voters() -> None:
    zones = dict(zip((1, 2, 3), "aab", strict=True))
    others = [replace(one, zone=zones[one.id]) for one in voters(3, silent=1)]
    spares = [replace(learner(0, id_=id_), zone=zone) for id_, zone in ((7, "b"), (8, "c"), (9, "a"))]
    pilot = Autopilot(3, replace_after=20.0)
    for now in range(21):
        plans = pilot.make_plans(now, 0, [*others, *spares])
    assert [plan.member for plan in plans if plan.promote] == [8]
    text = "takes the vote of m1, which has been unreachable for 20 s; zone c has no other voters"
    assert [plan.text for plan in plans if plan.promote] == [text]
    assert "becomes a voter after the others" in [plan.text for plan in plans]


def test_learner_without_automatic_promotion_is_never_promoted() -> None:
    pilot = Autopilot(7)
    for now in range(100):
        [plan] = pilot.make_plans(now, 0, [*voters(3), learner(0, vote_after=0)])
        assert plan == Plan(
            member=9,
            promote=False,
            text="stays a learner until `kvctl member promote 9`: automatic promotion is off for it",
        )


def test_no_voter_is_added_while_another_voter_is_unreachable() -> None:
    for count, silent, promoted in ((1, 0, True), (2, 0, True), (3, 0, True), (3, 1, False), (5, 2, False)):
        plan = looks(Autopilot(7), range(11), voters(count, silent))
        assert plan.promote is promoted, (count, silent)
    assert plan.text == "stays a learner while m1 and m2 are unreachable"


def test_unreachable_voter_is_not_replaced_by_default() -> None:
    [plan] = Autopilot(7).make_plans(0, 0, voters(3, silent=1))
    assert plan.member == 1
    assert plan.text == "stays a voter: start it, or if it is gone for good, `kvctl member remove 1`"


def test_learner_replaces_a_voter_that_stays_unreachable() -> None:
    pilot = Autopilot(3, replace_after=20.0)
    first = pilot.make_plans(0, 0, [*voters(3, silent=1), learner(0)])
    assert "stays a voter for 20 s, then a learner that keeps up can take its vote" in first[0].text
    plan = looks(pilot, range(1, 20), voters(3, silent=1))
    assert plan.text == "is a standby learner: there are 3 voters (--voters-max)"
    plan = looks(pilot, [20], voters(3, silent=1))
    assert (plan.promote, plan.replaces) == (True, 1)
    assert plan.text == "takes the vote of m1, which has been unreachable for 20 s"
    # The leader was suspended, so it cannot tell for how long the voter was unreachable
    plan = looks(pilot, [90], voters(3, silent=1))
    assert plan.promote is False


def test_learners_are_promoted_one_at_a_time_up_to_voters_max() -> None:
    pilot = Autopilot(4)
    for now in range(11):
        plans = pilot.make_plans(now, 0, [*voters(3), learner(0), learner(0, id_=10)])
    assert [plan.promote for plan in plans] == [True, False]
    assert looks(pilot, range(11, 22), voters(4)).text == "is a standby learner: there are 4 voters (--voters-max)"


def test_members_that_nobody_reaches_are_removed_one_at_a_time_if_that_is_turned_on() -> None:
    cut_off = replace(learner(0, id_=8, is_connected=False), is_reached_by_any=True)
    members = [*voters(3, silent=1), learner(0, is_connected=False), cut_off]
    assert not any(plan.remove for plan in steady(Autopilot(7, replace_after=5), 100, members))
    assert steady(Autopilot(7, remove_after=20), 19, members)[0].text.endswith("it is removed in 1 s")
    plans = steady(Autopilot(7, remove_after=20), 20, members)
    assert [plan.member for plan in plans if plan.remove] == [1]
    assert [plan.member for plan in plans if "is removed" in plan.text] == [1, 9]


def steady(pilot: Autopilot, seconds: int, members: list[ObservedMember], wanted: int = 3) -> list[Plan]:
    """Poll the autopilot once a second for `seconds`, and return the plans of the last poll."""
    plans = [pilot.make_plans(now, 0, members, wanted) for now in range(seconds + 1)]
    return plans[-1]


def serving(count: int, silent: int = 0) -> list[ObservedMember]:
    """Return voters that would forward client requests if they were demoted. The last voter is the leader."""
    return [replace(one, serves_as_learner=True, leads=one.id == count) for one in voters(count, silent)]


def test_surplus_voters_are_demoted_one_at_a_time() -> None:
    assert [plan.demote for plan in steady(Autopilot(7), 2, serving(5))] == [False]
    assert steady(Autopilot(7), 3, serving(5)) == [
        Plan(member=1, demote=True, text="becomes a learner: there are 5 voters, and 3 are wanted")
    ]
    assert steady(Autopilot(7), 3, serving(5), wanted=5) == []
    assert steady(Autopilot(7), 3, serving(5), wanted=0) == []


def test_demoted_voter_is_chosen_from_the_zone_with_the_most_voters() -> None:
    zones = ["a", "b", "c", "b", "c"]
    members = [replace(one, zone=zone) for one, zone in zip(serving(5), zones, strict=True)]
    [plan] = steady(Autopilot(7), 3, members)
    assert (plan.member, plan.demote) == (2, True)
    assert plan.text.endswith("; zone b has 2 of them")
    left = [one for one in members if one.id != 2]
    assert [plan.member for plan in steady(Autopilot(7), 3, left)] == [3]  # member 5 is the leader, so it is not chosen


def when_back(members: list[ObservedMember]) -> tuple[str, int]:
    """Return the voters' zones a minute after zone c has recovered, and the number of promotions and demotions."""
    pilot = Autopilot(7)
    changes = 0
    for now in range(70):
        for plan in pilot.make_plans(
            now, 0, [replace(one, is_connected=one.zone != "c" or now > 9) for one in members], 3
        ):
            if plan.promote or plan.demote:
                changes += 1
                members = [replace(one, is_learner=plan.demote) if one.id == plan.member else one for one in members]
    return "".join(sorted(one.zone for one in members if not one.is_learner)), changes


def test_recovered_zone_gets_a_voter_again() -> None:
    members = [replace(one, zone=zone, vote_after=1.0) for one, zone in zip(serving(5), "bbacc", strict=True)]
    members = [replace(one, is_learner=one.zone == "c", leads=one.id == 1) for one in members]
    assert when_back(members) == ("abc", 2)
    # No voter of zone b can be demoted, so the autopilot does not start a swap that it could not finish.
    assert when_back([replace(one, serves_as_learner=one.id != 2) for one in members]) == ("abb", 0)
    assert when_back([replace(one, zone="") for one in members]) == ("", 0)


def test_reachable_voters_are_not_demoted_while_a_voter_is_unreachable() -> None:
    pilot = Autopilot(7, replace_after=20.0)
    [plan] = steady(pilot, 19, serving(5, silent=1), wanted=4)
    text = "stays a voter for 1 s, then becomes a learner, as there are 5 voters, and 4 are wanted: start it"
    assert (plan.member, plan.demote) == (1, False)
    assert plan.text.startswith(text)
    [plan] = pilot.make_plans(20, 0, serving(5, silent=1), 4)
    assert (plan.member, plan.demote) == (1, True)
    both = steady(Autopilot(7, replace_after=20.0), 20, serving(5, silent=2))
    assert [plan.demote for plan in both] == [True, False]
    assert both[1].text == "becomes a learner after the others"
    [never] = [steady(Autopilot(7), now, serving(5, silent=1)) for now in (100,)]
    assert [plan.text for plan in never] == [
        "stays a voter: start it, or if it is gone for good, `kvctl member remove 1`"
    ]


def test_lagging_voter_is_demoted_first_and_two_lagging_voters_block_demotion() -> None:
    pilot = Autopilot(7)
    for now in range(20):
        behind = (3,) if now < 10 else (2, 3)
        members = [replace(one, match_index=0 if one.id in behind else 100 * now) for one in serving(5)]
        [plan] = pilot.make_plans(now, 100 * now, members, 3)
        assert plan.demote is (3 <= now < 10)
    assert "when m3 can be relied on" in plan.text


def test_voter_that_would_not_forward_requests_is_not_demoted() -> None:
    members = [replace(one, serves_as_learner=one.id == 2) for one in serving(4)]
    assert [plan.member for plan in steady(Autopilot(7), 3, members)] == [2]
    [plan] = steady(Autopilot(7), 3, [replace(one, serves_as_learner=False) for one in members])
    assert not plan.demote
    assert "it would refuse its clients; start it with --learner-forwards, or `kvctl member remove 1`" in plan.text


REPLACE_AFTER = 20.0


class World:
    """Simulates a cluster whose members fail and recover at random, and checks each decision of the autopilot."""

    def __init__(self, seed: int) -> None:
        self.chance = Random(seed)
        self.now = 0
        self.began = 0  # when this leader started polling, or resumed after a pause
        self.last_index = 0
        self.members = {
            one: ObservedMember(
                id=one,
                name=f"m{one}",
                is_learner=False,
                is_connected=True,
                match_index=0,
                leads=one == 1,
                serves_as_learner=True,
            )
            for one in (1, 2, 3)
        }
        self.wanted = 0
        self.demoted = 0
        self.behind_since: dict[int, int] = {}  # when each member last lagged by more than one poll
        self.pilot = Autopilot(5, REPLACE_AFTER)
        self.silent_since = dict.fromkeys(self.members, 0)  # when each member was last reachable

    def play(self, seconds: int = 200) -> int:
        """Run the simulation and return the number of promotions. Raises AssertionError on a wrong decision."""
        promoted = 0
        for _ in range(seconds):
            self._live()
            before = self.last_index
            self.last_index += self.chance.choice([0, 0, 100])
            self._replicate(before)
            plans = self.pilot.make_plans(self.now, self.last_index, list(self.members.values()), self.wanted)
            self.silent_since |= {one.id: self.now for one in self.members.values() if one.is_connected}
            chosen = [plan for plan in plans if plan.promote or plan.demote]
            assert len(chosen) < 2, "two at once"
            for plan in chosen:
                if plan.demote:
                    self._check_demotion(self.members[plan.member])
                    self.members[plan.member] = replace(self.members[plan.member], is_learner=True)
                    self.demoted += 1
                    continue
                self._check(self.members[plan.member], plan.replaces)
                self.members[plan.member] = replace(self.members[plan.member], is_learner=False)
                if plan.replaces:
                    self.members[plan.replaces] = replace(self.members[plan.replaces], is_learner=True)
                promoted += 1
        return promoted

    def _live(self) -> None:
        self.now += 1
        if self.chance.random() < 0.02:  # the leader changes or is suspended
            self.now += 60
            self.began = self.now
            if self.chance.random() < 0.5:
                self.pilot = Autopilot(5, REPLACE_AFTER)
        if self.chance.random() < 0.02:
            self.wanted = self.chance.choice([0, 1, 3, 4])
        one = self.chance.choice(list(self.members))
        if one != 1 and self.chance.random() < 0.1:  # member 1 is the leader
            self.members[one] = replace(self.members[one], is_connected=not self.members[one].is_connected)
        if len(self.members) < 9 and self.chance.random() < 0.05:
            new = len(self.members) + 1
            self.members[new] = replace(learner(0, id_=new, vote_after=5.0), serves_as_learner=True)

    def _replicate(self, before: int) -> None:
        for one in self.members.values():
            if one.is_connected and self.chance.random() < 0.9:
                self.members[one.id] = replace(one, match_index=self.chance.choice([before, self.last_index]))
            if not one.is_connected or self.members[one.id].match_index < before:
                self.behind_since[one.id] = self.now

    def _check(self, new: ObservedMember, replaces: int) -> None:
        voters = [one for one in self.members.values() if not one.is_learner]
        running = sum(one.is_connected for one in voters)
        if replaces:
            assert not self.members[replaces].is_learner
            silent = self.now - max(self.began, self.silent_since.get(replaces, 0) + 1)
            assert silent >= REPLACE_AFTER, f"it was silent for {silent} s"
        else:
            assert len(voters) == 1 or running > (len(voters) + 1) // 2, f"{running} of {len(voters)} voters run"
            assert len(voters) < (self.wanted or 5), "there are enough"
        since = max(self.began, self.behind_since.get(new.id, 0))
        assert self.now - since >= new.vote_after - 1, f"it has kept up for {self.now - since} s"

    def _check_demotion(self, voter: ObservedMember) -> None:
        voters = [one for one in self.members.values() if not one.is_learner]
        assert not voter.leads, "it leads"
        assert len(voters) > self.wanted > 0, "nobody is too many"
        if voter.is_connected:
            assert all(one.is_connected for one in voters), "it answers, and another one does not"
        else:
            silent = self.now - max(self.began, self.silent_since.get(voter.id, 0) + 1)
            assert silent >= REPLACE_AFTER, f"it was silent for {silent} s"


def changes() -> tuple[int, int]:
    """Run 60 simulations, and return the numbers of promotions and of demotions of surplus voters."""
    worlds = [World(seed) for seed in range(60)]
    return sum([world.play() for world in worlds]), sum([world.demoted for world in worlds])


@pytest.mark.slow
def test_promotions_and_demotions_are_safe_under_random_failures() -> None:
    promoted, demoted = changes()
    assert promoted > 30
    assert demoted > 30


@pytest.mark.parametrize(
    ("bug", "reported"),
    [
        ({"PAUSE_SECONDS": 1000.0}, "it has kept up for|it was silent for"),
        ({"Autopilot._why_not_ready": lambda *_: ""}, "it has kept up for"),
        ({"Autopilot._why_no_vacancy": lambda *_: ""}, "voters run|there are enough"),
        ({"_one_at_a_time": lambda plans: plans}, "two at once"),
    ],
)
def test_simulation_detects_bugs_injected_into_the_autopilot(
    bug: dict[str, Any], reported: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in bug.items():
        monkeypatch.setattr(f"kvstore.store.autopilot.plan.{name}", value)
    with pytest.raises(AssertionError, match=reported):
        changes()
