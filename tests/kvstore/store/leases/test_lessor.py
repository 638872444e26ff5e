"""Tests the lessor with a simulated clock: which leases expire, and what changes when a member becomes leader."""

from random import Random

import pytest

from kvstore.errors import LEADER_CHANGED, TIMEOUT, TOO_MANY_REQUESTS, KvError
from kvstore.store.leases.lessor import CHECKPOINTED, GONE, REVOKING, Lessor
from kvstore.store.leases.schedule import RATE, REVOKES_MAX, VISITS_MAX
from kvstore.store.leases.wheel import SLOT_SECONDS
from kvstore.store.state.mvcc.leases import LeaseChange, LeaseRow

START = 1000.0  # a monotonic clock may start at any number
EXTEND = 1.0  # a new leader extends leases by one election timeout
TERM = 7
SLACK = 2 * SLOT_SECONDS


def granted(lease: int, ttl: int) -> LeaseChange:
    return LeaseChange(lease, LeaseRow(ttl, 0), True)


class Leader:
    """The lessor of a leader, with a simulated clock and a record of its proposals. Revocations apply at once."""

    def __init__(self, checkpoints: bool = False, leases: dict[int, int] | None = None) -> None:
        self.lessor = Lessor(EXTEND, checkpoints)
        self.lessor.load([(lease, LeaseRow(ttl, 0)) for lease, ttl in (leases or {}).items()])
        self.now = START
        self.lessor.promote(TERM, START)
        self.revoked: dict[int, float] = {}
        self.checkpoints: list[tuple[int, int]] = []
        self.applies = True

    def grant(self, *leases: int, ttl: int) -> None:
        self.lessor.changed([granted(lease, ttl) for lease in leases], self.now, TERM)

    def run(self, seconds: float, step: float = SLOT_SECONDS) -> None:
        end = self.now + seconds
        while self.now < end - 1e-9:
            self.now = min(self.now + step, end)
            self.tick()

    def tick(self) -> list[int]:
        found: list[int] = []
        more = True
        while more:
            due = self.lessor.tick(self.now)
            more = due.more
            found += due.revokes
            self.checkpoints += due.checkpoints
            self.revoked |= dict.fromkeys(due.revokes, self.now)
            if self.applies:
                self.lessor.changed([LeaseChange(lease, None, False) for lease in due.revokes], self.now, TERM)
                for lease, left in due.checkpoints:
                    row = LeaseRow(self.lessor.time_to_live(lease, self.now)[1], left)
                    self.lessor.changed([LeaseChange(lease, row, False)], self.now, TERM)
        return found

    def renew(self, lease: int) -> int:
        """Renew a lease as a keep-alive does, which first clears the lease's checkpoint."""
        ttl = self.lessor.renew(lease, self.now)
        if ttl == CHECKPOINTED:
            row = LeaseRow(self.lessor.time_to_live(lease, self.now)[1], 0)
            self.lessor.changed([LeaseChange(lease, row, False)], self.now, TERM)
            ttl = self.lessor.renew(lease, self.now)
        return ttl

    def settle(self) -> None:
        """Advance the clock past the extension that a new leader gives to all leases."""
        self.run(EXTEND)


@pytest.fixture
def leader() -> Leader:
    leader = Leader()
    leader.settle()
    return leader


@pytest.mark.parametrize("ttl", [2, 5, 59, 61, 600])
def test_lease_expires_after_its_ttl_and_not_before(leader: Leader, ttl: int) -> None:
    leader.grant(1, ttl=ttl)
    at = leader.now
    leader.run(ttl + 1)
    assert ttl <= leader.revoked[1] - at <= ttl + SLACK


def test_keep_alive_postpones_expiry(leader: Leader) -> None:
    leader.grant(1, 2, ttl=6)
    for _ in range(20):
        leader.run(2)
        assert leader.renew(1) == 6
    last = leader.now
    leader.run(8)
    assert leader.revoked[2] < last
    assert 6 <= leader.revoked[1] - last <= 6 + SLACK


def test_lease_is_unknown_until_it_is_granted(leader: Leader) -> None:
    assert leader.renew(5) == GONE
    assert leader.lessor.time_to_live(5, leader.now) is None
    leader.grant(-5, ttl=10)  # a client may choose a negative id
    assert leader.renew(-5) == 10


def test_time_to_live_counts_down_and_never_shows_more_than_was_granted() -> None:
    leader = Leader(leases={1: 10})
    # A new leader extends the lease to 11 seconds, but reports only the granted 10.
    assert leader.lessor.time_to_live(1, leader.now) == (10, 10)
    leader.run(3.5)
    assert leader.lessor.time_to_live(1, leader.now) == (7, 10)
    leader.applies = False
    leader.run(10)
    assert leader.lessor.time_to_live(1, leader.now) == (0, 10)


def test_a_new_leader_gives_every_lease_its_full_ttl() -> None:
    leader = Leader(leases=dict.fromkeys(range(VISITS_MAX * 3), 5))
    leader.run(5 + EXTEND - 0.01)
    assert not leader.revoked
    leader.run(1)
    assert leader.revoked


def test_leases_granted_or_renewed_by_a_new_leader_get_no_extension() -> None:
    leader = Leader(leases={1: 5})
    assert leader.renew(1) == 5
    leader.grant(2, ttl=5)
    leader.lessor.changed([granted(3, 5)], START, TERM - 1)  # the previous leader's grant is applied only now
    leader.run(8)
    for lease, seconds in {1: 5, 2: 5, 3: 5 + EXTEND}.items():
        assert seconds <= leader.revoked[lease] - START <= seconds + SLACK


def test_reelected_leader_discards_its_old_expiry_times(leader: Leader) -> None:
    """Another member was leader in between, and this member has not seen the keep-alives sent to it."""
    leader.grant(1, ttl=5)
    leader.run(2)
    leader.lessor.demote()
    assert leader.lessor.tick(leader.now + 100).revokes == []
    leader.now += 100
    leader.lessor.promote(9, leader.now)
    leader.run(5 + EXTEND - 0.01)
    assert not leader.revoked
    leader.run(1)
    assert list(leader.revoked) == [1]


def test_followers_do_not_expire_leases() -> None:
    lessor = Lessor(EXTEND)
    lessor.changed([granted(1, 2)], START, TERM)
    assert not lessor.tick(START + 100).revokes
    assert lessor.ids() == [1]


def test_revocations_are_rate_limited(leader: Leader) -> None:
    """S-59: thousands of leases expire at the same moment. A lease that waits to be revoked can still be renewed."""
    count = 5 * RATE
    leader.grant(*range(1, count + 1), ttl=2)
    leader.run(2 + SLACK)
    begun = len(leader.revoked)
    at = leader.now
    assert 0 < begun <= REVOKES_MAX * 2
    waiting = [lease for lease in range(1, count + 1) if lease not in leader.revoked]
    assert all(leader.renew(lease) == 2 for lease in waiting[-100:])
    leader.run(1)
    assert len(leader.revoked) - begun <= RATE * (leader.now - at) + REVOKES_MAX
    kept = set(waiting[-100:])
    leader.run(0.9)
    assert not kept & leader.revoked.keys()
    leader.run(6)
    assert len(leader.revoked) == count


def test_keep_alive_waits_for_a_revocation_in_flight(leader: Leader) -> None:
    leader.applies = False
    leader.grant(1, 2, ttl=2)
    leader.run(3)
    assert set(leader.revoked) == {1, 2}
    assert leader.renew(1) == REVOKING
    reported: list[int | KvError] = []
    leader.lessor.when_revoked(1, reported.append)
    leader.lessor.changed([LeaseChange(1, None, False)], leader.now, TERM)
    assert reported == [GONE]
    leader.lessor.when_revoked(2, reported.append)
    leader.lessor.demote()
    assert reported == [GONE, LEADER_CHANGED]


@pytest.mark.parametrize("unknown", [True, False])
def test_a_revoke_that_fails_is_proposed_again(leader: Leader, unknown: bool) -> None:
    leader.applies = False
    leader.grant(1, ttl=2)
    leader.run(3)
    reported: list[int | KvError] = []
    leader.lessor.when_revoked(1, reported.append)
    error = TIMEOUT if unknown else TOO_MANY_REQUESTS
    leader.lessor.revocation_failed([1], error, unknown, leader.now)
    assert reported == [error]
    # The revocation may still take effect, so no keep-alive may succeed until its outcome is known.
    assert leader.renew(1) == (REVOKING if unknown else 2)
    leader.revoked.clear()
    leader.run(6)
    assert list(leader.revoked) == [1]


def test_lease_granted_again_under_the_same_id_gets_the_new_ttl(leader: Leader) -> None:
    leader.grant(1, ttl=3)
    leader.run(2)
    leader.lessor.changed([LeaseChange(1, None, False), granted(1, 20)], leader.now, TERM)
    at = leader.now
    leader.run(19)
    assert not leader.revoked
    leader.run(2)
    assert 20 <= leader.revoked[1] - at <= 20 + SLACK


def test_revoked_leases_are_removed_from_the_timer_wheel(leader: Leader) -> None:
    for _ in range(200):
        leader.grant(*range(100), ttl=9_000_000_000)
        leader.lessor.changed([LeaseChange(lease, None, False) for lease in range(100)], leader.now, TERM)
        leader.run(1)
    assert (
        sum(map(len, leader.lessor._schedule._wheel._slots.values())) <= 100 * 62
    )  # at most the leases of the last minute
    assert len(leader.lessor) == 0


def test_leader_stall_does_not_expire_leases_at_once(leader: Leader) -> None:
    """After a pause longer than the TTL, keep-alives waiting in sockets are read before anything expires."""
    leader.grant(1, 2, ttl=3)
    leader.now += 10
    assert leader.tick() == []
    leader.run(0.5)
    assert leader.renew(1) == 3
    leader.run(1)
    assert list(leader.revoked) == [2]


def test_only_long_leases_are_checkpointed() -> None:
    leader = Leader(checkpoints=True)
    leader.settle()
    leader.grant(1, ttl=300)
    leader.grant(2, ttl=1000)
    leader.grant(3, ttl=1000)
    for _ in range(3):
        leader.run(100)
        leader.renew(3)
    leader.run(5)
    (checkpoint,) = [checkpoint for checkpoint in leader.checkpoints if checkpoint[0] != 1]
    assert checkpoint[0] == 2
    assert 690 <= checkpoint[1] <= 700
    leader.lessor.changed([LeaseChange(2, LeaseRow(1000, checkpoint[1]), False)], leader.now, TERM)
    # The checkpoint in the log must be cleared before a keep-alive is answered.
    assert leader.lessor.renew(2, leader.now) == CHECKPOINTED
    leader.lessor.changed([LeaseChange(2, LeaseRow(1000, 0), False)], leader.now, TERM)
    assert leader.renew(2) == 1000


def test_checkpoints_survive_leader_changes() -> None:
    """S-59: each of three leaders continues from the previous leader's checkpoint."""
    remaining = 1000
    for _ in range(3):
        leader = Leader(checkpoints=True)
        leader.lessor.clear()
        leader.lessor.load([(1, LeaseRow(1000, remaining if remaining < 1000 else 0))])
        leader.lessor.promote(8, leader.now)
        leader.run(305)
        remaining = leader.checkpoints[0][1]
    assert remaining <= 1000 - 3 * 295
    leader = Leader()
    leader.lessor.load([(1, LeaseRow(1000, remaining))])
    leader.lessor.promote(9, leader.now)
    leader.run(remaining + EXTEND + 1)
    assert list(leader.revoked) == [1]


@pytest.mark.parametrize("ttl", [10, 1000])
def test_unrenewed_lease_expires_despite_frequent_leader_changes(ttl: int) -> None:
    """A leader that lasts a little longer than half the TTL checkpoints the remaining time for its successor."""
    row = LeaseRow(ttl, 0)
    began = START
    for term in range(4):
        leader = Leader(leases={})
        leader.lessor.load([(1, row)])
        leader.lessor.promote(term + 1, START)
        leader.run(EXTEND + ttl * 0.6)
        if leader.revoked:
            break
        row = LeaseRow(ttl, leader.checkpoints[-1][1])
        began -= ttl * 0.6
    assert ttl <= leader.revoked[1] - began <= ttl * 1.3 + 3 * EXTEND


def test_a_checkpoint_does_not_shorten_a_lease() -> None:
    leader = Leader(checkpoints=True, leases={1: 1000, 2: 10})
    leader.run(1000 + EXTEND + 1)
    assert 10 <= leader.revoked[2] - START <= 10 + EXTEND + SLACK
    assert 1000 <= leader.revoked[1] - START <= 1000 + EXTEND + SLACK


@pytest.mark.parametrize("ttl", [2, 5, 10])
def test_late_keep_alive_of_a_short_lease_does_not_wait_for_the_log(leader: Leader, ttl: int) -> None:
    leader.grant(1, ttl=ttl)
    for _ in range(3):
        leader.run(0.9 * ttl)
        assert leader.lessor.renew(1, leader.now) == ttl


def test_keep_alive_must_clear_a_checkpoint_that_is_still_in_flight(leader: Leader) -> None:
    leader.grant(1, ttl=20)
    leader.applies = False
    leader.run(11)
    assert [lease for lease, _ in leader.checkpoints] == [1]
    assert leader.lessor.renew(1, leader.now) == CHECKPOINTED


def test_a_keep_alive_that_waits_for_its_checkpoint_has_extended_the_lease(leader: Leader) -> None:
    leader.grant(1, ttl=20)
    leader.run(19)
    assert leader.lessor.renew(1, leader.now) == CHECKPOINTED
    leader.run(19)
    assert not leader.revoked
    leader.run(2)
    assert 1 in leader.revoked


def test_no_checkpoint_is_proposed_while_a_keep_alive_clears_the_previous_one(leader: Leader) -> None:
    """The new checkpoint would follow the clearing entry in the log, so a new leader would expire the lease early."""
    leader.grant(1, ttl=100)
    leader.applies = False
    leader.run(51)
    assert leader.lessor.renew(1, leader.now) == CHECKPOINTED
    leader.run(20)
    assert len(leader.checkpoints) == 1


def test_leases_are_listed_by_expiry(leader: Leader) -> None:
    for lease, ttl in ((1, 50), (2, 20), (3, 90)):
        leader.grant(lease, ttl=ttl)
    assert leader.lessor.ids() == [2, 1, 3]
    leader.run(15)
    leader.renew(2)
    leader.run(20)
    leader.renew(2)
    assert leader.lessor.ids() == [1, 2, 3]


@pytest.mark.parametrize("seed", range(5))
def test_expiry_times_match_a_model_under_random_operations(seed: int) -> None:
    """Across leader changes, no lease expires early or much too late."""
    rng = Random(seed)
    leader = Leader()
    ends: dict[int, float] = {}  # the latest allowed expiry of each lease, not counting SLACK
    earliest: dict[int, float] = {}
    alive: dict[int, int] = {}
    floor = START + EXTEND
    for step in range(3000):
        kind = rng.random()
        if kind < 0.2:
            lease = rng.randint(1, 1 << 60)
            ttl = rng.choice([2, 3, 10, 70, 200])
            leader.grant(lease, ttl=ttl)
            alive[lease] = ttl
        elif kind < 0.6 and alive:
            lease = rng.choice(sorted(alive))
            assert leader.renew(lease) == alive[lease]
        elif kind < 0.602:
            leader.lessor.promote(step + 10, leader.now)
            floor = leader.now + EXTEND
            for other, ttl in alive.items():
                if earliest[other] - leader.now > ttl / 2 + SLACK:
                    earliest[other] = floor + ttl
                ends[other] = max(ends[other], floor + ttl)
            continue
        else:
            leader.run(rng.random())
            for lease in [lease for lease in alive if lease in leader.revoked]:
                assert earliest[lease] <= leader.revoked[lease] <= ends[lease] + SLACK
                del alive[lease]
            continue
        if lease in alive:
            earliest[lease] = leader.now + alive[lease]
            ends[lease] = max(earliest[lease], floor + alive[lease])
    for lease in alive:
        assert ends[lease] + SLACK >= leader.now
    assert leader.revoked
