"""Tests when a leader hands over to a voter with a higher priority. See also tests/sim/test_leader_priority.py."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kvstore.pb.peer_pb2 import MemberView
from kvstore.store.autopilot import leader_priority
from kvstore.store.autopilot.leader_priority import LeaderPriority
from kvstore.store.autopilot.plan import Autopilot, ObservedMember
from kvstore.store.membership.leader_calls import MEMBERS, query
from tests.kvstore.store.live import Live, LiveMember
from tests.support.waiting import until


def voter(id_: int, priority: int, **fields: Any) -> ObservedMember:
    healthy = ObservedMember(
        id=id_, name=f"m{id_}", is_learner=False, is_connected=True, match_index=0, priority=priority
    )
    return replace(healthy, **fields)


def handovers(
    seconds: int, others: Callable[[int], list[ObservedMember]], *, fail: bool = False
) -> list[tuple[int, int]]:
    """Poll every second as a leader of priority 1, and return the time and the target of each handover.

    With `fail`, each handover fails. Otherwise it succeeds, and this member is elected again at once.
    """
    rule = LeaderPriority(1)
    pilot = Autopilot(7)
    term = 1
    found = []
    for now in range(seconds):
        members = [voter(1, 1, leads=True), *others(now)]
        pilot.make_plans(now, 0, members)
        for plan in rule.make_plans(now, term, members, pilot.keeping_up_since):
            if plan.lead:
                rule.handing_over(now, plan.member)
                found.append((now, plan.member))
                if not fail:
                    pilot = Autopilot(7)
                    term = term + 2
    return found


def test_leader_hands_over_to_the_highest_priority_after_ten_seconds() -> None:
    assert handovers(11, lambda _: [voter(2, 2), voter(3, 3), voter(4, 3)]) == [(10, 3)]


def test_next_priority_is_chosen_if_the_highest_is_unreachable() -> None:
    assert handovers(11, lambda _: [voter(2, 2), voter(3, 3, is_connected=False)]) == [(10, 2)]


def test_leader_does_not_hand_over_to_a_learner_or_an_equal_or_lower_priority() -> None:
    assert handovers(100, lambda _: [voter(2, 0), voter(3, 1), voter(4, 9, is_learner=True)]) == []


@pytest.mark.parametrize("fault", [{"is_connected": False}, {"match_index": -1}, {"unfit_reason": "it has an alarm"}])
def test_flapping_member_becomes_the_leader_only_once_it_is_steady(fault: dict[str, Any]) -> None:
    def others(now: int) -> list[ObservedMember]:
        return [voter(2, 2, **fault) if now <= 100 and now % 10 == 0 else voter(2, 2)]

    assert handovers(120, others) == [(111, 2)]


@pytest.mark.parametrize("fail", [True, False])
def test_handovers_that_fail_or_do_not_last_are_backed_off(fail: bool) -> None:
    times = [now for now, _ in handovers(3600, lambda _: [voter(2, 2)], fail=fail)]
    assert times == [10, 51, 212, 853, 3414]


def test_backoff_is_forgotten_after_an_hour() -> None:
    found = handovers(4020, lambda now: [voter(2, 2, is_connected=not 60 < now < 4000)])
    assert found == [(10, 2), (51, 2), (4010, 2)]


def test_leader_chosen_by_an_operator_stays_for_ten_minutes() -> None:
    # The former leader restarts after five seconds, and no longer reports the operator's choice.
    assert handovers(601, lambda now: [voter(2, 2, chosen_term=int(now < 5))]) == [(600, 2)]


def test_operators_choice_of_leader_holds_for_only_one_term() -> None:
    rule = LeaderPriority(0)
    members = [voter(2, 2, chosen_term=1)]
    assert not rule.make_plans(0, 1, members, {2: 0})[0].lead
    assert rule.make_plans(10, 2, members, {2: 0})[0].lead


async def test_follower_that_restarts_with_a_priority_becomes_the_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_priority, "WAIT_SECONDS", 0.0)  # so a handover that fails under load is repeated soon
    async with Live(tmp_path, 3) as live:
        leader = await live.leader(healthy=False)
        preferred = next(one for one in live.running if one is not leader)
        await preferred.stop()
        preferred.config = replace(preferred.config, leader_priority=1)
        await preferred.start()
        await until(lambda: preferred.leads, "the preferred member leads")


async def is_answered(caller: LiveMember, peer: LiveMember) -> bool:
    view = await query(caller.server.leader_calls.ask, peer.id, MEMBERS, b"", 5.0, MemberView)
    return isinstance(view, MemberView)


async def test_chosen_leader_knows_of_the_choice_when_the_transfer_returns(tmp_path: Path) -> None:
    async with Live(tmp_path, 3) as live:
        leader = await live.leader(healthy=False)
        follower = next(one for one in live.running if one is not leader)
        # A call that came before the follower was listening makes the next ones fail until the channel has redialled.
        await until(lambda: is_answered(leader, follower), "the leader can call the follower")
        for chosen in (leader, follower):
            await leader.server.leadership.move_to(chosen.server.replica.member_id)
            assert chosen.server.peers.views.chosen_term == chosen.server.node.term
