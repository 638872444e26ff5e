"""raft.Member on simulated time: first states, backups, bound commands, machine failures, and operating."""

import asyncio
import errno
import json
from contextlib import suppress
from unittest import mock

import pytest

from raft import ChangeRefused, ConfigError, Corrupt, DeadlineExceeded, Diverged, NotLeader, RaftError, State, Stopped
from raft.member.directory import Directory
from tests.raft.account import Account, balance

A, B, C, D = (f"node{number}:7000" for number in (1, 2, 3, 4))


def begin(cluster, address, method, *arguments, **options):
    """Start a call at a member, and return its task."""
    work = getattr(cluster.members[address], method)(*arguments, **options)
    return cluster.loop.create_task(cluster.at(address, work))


def finish(cluster, task):
    cluster.run(asyncio.wait([task]))
    return task.result()


def call(cluster, address, method, *arguments, **options):
    return finish(cluster, begin(cluster, address, method, *arguments, **options))


def roles(cluster):
    """Return the leader, and then the followers."""
    leader = cluster.leader()
    return leader, *[address for address in cluster.members if address != leader]


def accounts(*balances):
    """Return a factory of accounts that have these balances, and then of empty ones."""
    remaining = iter(balances)

    def new():
        account = Account()
        account.balance = next(remaining, 0)
        return account

    return new


# First states and backups


def test_members_that_join_get_the_first_state_and_a_restart_keeps_it(raft_cluster):
    cluster = raft_cluster(accounts(100), size=1)
    cluster.start(B, join=A)
    assert cluster.execute(B, 1) == 101
    cluster.start(A)
    assert cluster.read(A, balance) == 101


def test_first_members_with_different_states_are_refused(raft_cluster):
    cluster = raft_cluster(accounts(100), size=0)
    cluster.start(A, peers=[B, C])
    with pytest.raises(ConfigError, match="different states"):
        cluster.start(B, peers=[A, C])


def test_first_member_that_restarts_with_another_state_gets_that_of_the_cluster(raft_cluster):
    cluster = raft_cluster(accounts(100, 100, 100))
    while not cluster.members[A]._life.directory.identity.cluster_id:
        cluster.sleep(0.001)
    assert not cluster.members[C]._life.directory.identity.cluster_id
    cluster.start(C)
    assert cluster.read(C, balance) == 100


def test_first_state_of_an_interrupted_beginning_is_discarded(raft_cluster):
    cluster = raft_cluster(accounts(100), size=1)
    with mock.patch.object(Directory, "save_identity", side_effect=OSError), pytest.raises(OSError):  # noqa: PT011
        call(cluster, A, "wait_stopped")
    cluster.start(A)
    assert cluster.read(A, balance) == 0


def test_member_joins_although_the_dump_fails(raft_cluster):
    class Pairs(State):
        def apply(self, number):
            self.pair = (number, number)

    cluster = raft_cluster(Pairs, size=1, check=False)
    cluster.execute(A, 1)
    cluster.start(B, join=A)
    assert cluster.read(B, lambda state: state.pair) == (1, 1)


def test_new_cluster_from_a_backup_has_the_state_the_keys_and_later_terms(raft_cluster):
    old = raft_cluster(Account)
    old.execute(A, 5, idempotency_key="deposit")
    call(old, old.leader(), "transfer_leadership")
    backup = call(old, B, "backup")
    new = raft_cluster(Account, backup=backup)
    assert [new.execute(A, 5, idempotency_key="deposit"), new.execute(B, 1)] == [5, 6]
    assert call(new, A, "status")["term"] > call(old, B, "status")["term"]
    new.start(C)
    new.start(D, join=A, backup=None)
    assert [new.read(address, balance) for address in (C, D)] == [6, 6]


def test_stale_backup_has_an_acknowledged_command_that_its_member_does_not_know_to_be_committed(raft_cluster):
    old = raft_cluster(Account)
    leader, survivor, other = roles(old)
    old.kill(other, lose_disk=True)
    assert old.execute(leader, 5) == 5
    old.kill(leader, lose_disk=True)
    old.start(survivor)
    backup = call(old, survivor, "backup", stale=True)
    assert old.read(survivor, balance, stale=True) == 0
    assert raft_cluster(Account, backup=backup).read(A, balance) == 5


def test_status_tells_which_survivor_to_back_up_and_the_new_cluster_repeats_no_term(raft_cluster):
    old = raft_cluster(Account, size=5)
    deposed = old.leader()
    old.execute(deposed, 1)
    term = call(old, deposed, "status")["term"]
    old.partition([deposed])
    for _ in range(8):
        with pytest.raises(DeadlineExceeded):
            old.execute(deposed, 1000, timeout=0.05, term=term)
    old.sleep(5)
    assert old.execute(old.leader(), 5) == 6
    statuses = {address: call(old, address, "status") for address in (deposed, old.leader())}
    assert max(statuses, key=lambda at: statuses[at]["last_index"]) == deposed
    best = max(statuses, key=lambda at: (statuses[at]["last_term"], statuses[at]["last_index"]))
    new = raft_cluster(Account, backup=call(old, best, "backup", stale=True))
    assert new.read(A, balance) == 6
    for _ in range(3):
        call(old, old.leader(), "transfer_leadership")
    assert call(new, A, "status")["term"] > call(old, old.leader(), "status")["term"]


def test_backup_is_never_ignored(raft_cluster):
    cluster = raft_cluster(Account)
    backup = call(cluster, A, "backup")
    with pytest.raises(ConfigError, match="omit `backup` to restart"):
        cluster.start(A, backup=backup)
    with pytest.raises(ConfigError, match="the peers have one"):
        cluster.start(D, backup=backup)
    with pytest.raises(ConfigError, match="excludes `join`"):
        cluster.start(D, backup=backup, join=B)
    with pytest.raises(TypeError, match="`backup` must be"):
        cluster.start(D, backup="a path")
    for damaged in (b"", backup[:-1], backup.replace(b"j{", b"j[")):
        with pytest.raises(Corrupt):
            cluster.start(D, backup=damaged)

    new = raft_cluster(Account, size=0)
    new.start(A, peers=[B], backup=backup)
    with pytest.raises(ConfigError, match="same state or `backup`"):
        new.start(B, peers=[A])
    with pytest.raises(ConfigError, match="nothing to back up"):
        call(new, A, "backup", stale=True)


# Bound commands


def test_bound_command_of_a_deposed_leader_is_not_applied(raft_cluster):
    cluster = raft_cluster(Account)
    leader, follower, _ = roles(cluster)
    term = call(cluster, leader, "status")["term"]
    assert cluster.execute(leader, 1, term=term) == 1
    for address, wrong in ((follower, term), (leader, term + 1)):
        with pytest.raises(NotLeader):
            cluster.execute(address, 1, term=wrong)
    cluster.partition([leader])
    bound = begin(cluster, leader, "execute", 10, term=term, timeout=None)
    unbound = begin(cluster, leader, "execute", 100, timeout=None)
    cluster.sleep(5)
    cluster.heal()
    with pytest.raises(NotLeader, match="not applied"):
        finish(cluster, bound)
    assert finish(cluster, unbound) == 101


def test_bound_command_that_waits_during_a_handover_is_not_forwarded(raft_cluster):
    cluster = raft_cluster(Account)
    leader, follower, _ = roles(cluster)
    term = call(cluster, leader, "status")["term"]
    cluster.pause(follower)
    begin(cluster, leader, "transfer_leadership", follower)
    cluster.sleep(0.1)
    bound = begin(cluster, leader, "execute", 10, term=term)
    cluster.sleep(0.1)
    cluster.heal()
    with pytest.raises(NotLeader):
        finish(cluster, bound)
    assert cluster.execute(leader, 1) == 1


# Failures of a machine


def failing(cluster, addresses, error):
    """Make `apply` raise `error` for the amount 7 at these members, until they restart."""
    for address in addresses:
        machine = cluster.members[address]._life.machine
        machine.apply_command = lambda amount, apply=machine.apply_command: (
            throw(error) if amount == 7 else apply(amount)
        )


def throw(error):
    raise error


class Failing(Account):
    error = MemoryError

    def apply(self, amount):
        return throw(self.error) if amount == 7 else super().apply(amount)


@pytest.mark.parametrize("role", [0, 1], ids=["leader", "follower"])
def test_member_whose_machine_fails_serves_nothing_until_it_restarts(raft_cluster, caplog, role):
    cluster = raft_cluster(Account, checkpoint_seconds=1)
    *_, healthy = addresses = roles(cluster)
    short = addresses[role]
    failing(cluster, [short], MemoryError())
    own = begin(cluster, short, "execute", 7, idempotency_key="seven")
    cluster.sleep(0.1)
    with pytest.raises(Diverged, match=r"MemoryError.*restart"):
        cluster.read(short, balance)
    with pytest.raises(Diverged, match="outcome of the command is unknown"):
        finish(cluster, own)
    cluster.sleep(10)
    assert cluster.read(healthy, balance) == 7
    assert cluster.leader() != short
    assert "`apply` has raised MemoryError" in caplog.text
    cluster.start(short)
    assert cluster.execute(short, 7, idempotency_key="seven") == 7


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("error", [MemoryError(), OSError(errno.ENOSPC, "full")], ids=repr)
def test_failure_of_every_machine_stays_the_result(raft_cluster, size, error):
    cluster = raft_cluster(type("Short", (Failing,), {"error": error}), size=size)
    with pytest.raises(type(error)):
        cluster.execute(A, 7)
    for address in cluster.addresses:
        cluster.start(address)
    assert cluster.execute(A, 1) == 1
    cluster.sleep(15)
    assert all(member._life.machine.saved_index > 1 for member in cluster.members.values())


@pytest.mark.parametrize("error", [RecursionError(), SystemError(), FileNotFoundError(errno.ENOENT, "")], ids=repr)
def test_error_that_input_can_cause_is_a_result_at_once(raft_cluster, error):
    cluster = raft_cluster(type("Picky", (Failing,), {"error": error}))
    with pytest.raises(type(error)):
        cluster.execute(cluster.leader(), 7, timeout=0.1)


def test_member_that_has_missed_many_failures_catches_up(raft_cluster):
    cluster = raft_cluster(Failing, checkpoint_seconds=1000)
    leader, follower, _ = roles(cluster)
    cluster.kill(follower)
    calls = [begin(cluster, leader, "execute", 7) for _ in range(1100)]
    cluster.run(asyncio.wait(calls))
    assert {type(one.exception()) for one in calls} == {MemoryError}
    cluster.start(follower)
    assert cluster.execute(follower, 1) == 1


@pytest.mark.parametrize("fault", ["diverged", "cut off from the leader"])
def test_majority_ends_its_doubt_without_the_third_member(raft_cluster, fault):
    cluster = raft_cluster(Account, checkpoint_seconds=1, check=False)
    leader, follower, third = roles(cluster)
    if fault == "diverged":
        cluster.members[third]._state.balance = 99
    else:
        is_open = cluster.is_open
        cluster.is_open = lambda *ends: is_open(*ends) and {*ends} != {leader, third}
    failing(cluster, [leader, follower], MemoryError())
    with pytest.raises(MemoryError):
        cluster.execute(leader, 7)
    assert cluster.execute(follower, 1) == 1


@pytest.mark.parametrize("method", ["dump", "digest"])
def test_member_without_a_digest_does_not_wait_for_one(raft_cluster, method):
    cluster = raft_cluster(Failing, checkpoint_seconds=1, check=False)
    cluster.leader()
    for member in cluster.members.values():
        setattr(member._state, method, {"dump": lambda: 1 / 0, "digest": lambda: lambda: 1 / 0}[method])
    cluster.execute(A, 0)
    cluster.sleep(3)
    with pytest.raises(MemoryError):
        cluster.execute(A, 7)
    assert cluster.execute(B, 1) == 1


def test_member_serves_nothing_if_the_failure_itself_has_broken_its_dump(raft_cluster):
    cluster = raft_cluster(Account, checkpoint_seconds=1, check=False)
    leader, short, _ = roles(cluster)
    failing(cluster, [short], MemoryError())
    cluster.members[short]._state.dump = lambda: 1 / 0 if cluster.members[short]._life.machine.failed_index else 0
    cluster.execute(leader, 7)
    cluster.sleep(10)
    with pytest.raises(DeadlineExceeded, match="MemoryError"):
        cluster.read(short, balance)


@mock.patch("raft.member.lifecycle.SAVE_POINT_BYTES_PER_SECOND", 1)
def test_lone_failure_is_decided_at_once_however_large_the_state(raft_cluster):
    cluster = raft_cluster(Failing, checkpoint_seconds=1)
    cluster.execute(A, 1)
    cluster.sleep(3)
    with pytest.raises(MemoryError):
        cluster.execute(A, 7)


def test_doubt_lasts_while_the_memory_does_not_suffice_for_a_dump(raft_cluster):
    cluster = raft_cluster(Failing, checkpoint_seconds=1, check=False)
    cluster.leader()
    with mock.patch.object(Failing, "dump", side_effect=MemoryError), pytest.raises(DeadlineExceeded):
        cluster.execute(A, 7)
    assert cluster.execute(A, 1) == 1


@mock.patch("raft.member.lifecycle.SAVE_POINT_BYTES_PER_SECOND", 1000)
def test_stream_of_failures_stalls_neither_calls_nor_saves_and_respects_the_limit_on_saving(raft_cluster):
    class Large(Failing):
        dumps = 0

        def dump(self):
            Large.dumps += 1
            return bytes(self.balance) + b"x" * 3000

        def restore(self, dump):
            self.balance = dump.count(0)

    async def feed():
        while True:
            with suppress(DeadlineExceeded, MemoryError):
                await cluster.members[A].execute(7, timeout=0.05)
            await asyncio.sleep(0.05)

    cluster = raft_cluster(Large, check=False)
    cluster.leader()
    Large.dumps = 0
    began = cluster.loop.time()
    cluster.loop.create_task(cluster.at(A, feed()))
    for total in range(1, 4):
        assert (cluster.execute(B, 1), cluster.read(C, balance)) == (total, total)
    assert all(member._life.machine.saved_index > 1 for member in cluster.members.values())
    at_once = len(cluster.members)  # each member may ask for one save point after the first failure
    assert Large.dumps / len(cluster.members) <= at_once + (cluster.loop.time() - began) / 3


def test_member_whose_doubt_cannot_be_decided_keeps_up_and_stops_at_once(raft_cluster):
    cluster = raft_cluster(Account, checkpoint_seconds=0.3, check=False)
    leader, short, down = roles(cluster)
    cluster.kill(down)
    failing(cluster, [short], MemoryError())
    for _ in range(30):
        cluster.execute(leader, 7)
        cluster.sleep(1)
    cluster.start(down)
    with pytest.raises(Diverged, match="MemoryError"):
        cluster.read(short, balance)

    cluster.kill(down)
    cluster.start(short)
    failing(cluster, [short], MemoryError())
    cluster.execute(cluster.leader(), 7)
    cluster.sleep(2)
    cluster.run(asyncio.wait_for(cluster.members[short].stop(), 2))


def test_member_in_doubt_without_a_quorum_names_the_failure_and_backs_up_the_command(raft_cluster):
    cluster = raft_cluster(Account)
    leader, follower, _ = roles(cluster)
    failing(cluster, [follower], MemoryError())
    cluster.execute(leader, 7)
    while not cluster.members[follower]._life.machine.doubt:
        cluster.sleep(0.001)
    cluster.partition([follower])
    with pytest.raises(DeadlineExceeded, match="MemoryError"):
        cluster.read(follower, balance)
    backup = call(cluster, follower, "backup", stale=True)
    cluster.kill(follower)
    new = raft_cluster(mock.Mock(side_effect=[Failing(), Account()]), size=0, check=False, backup=backup)
    with pytest.raises(RaftError, match=r"MemoryError.*`backup`"):
        new.start(A)
    new.start(A)
    assert new.read(A, balance) == 7


# Dumps that differ


class Tags(State):
    def __init__(self):
        self.groups = {"colors": set()}

    def apply(self, tag):
        self.groups["colors"].add(tag)

    def dump(self):
        return list(self.groups["colors"])

    def restore(self, dump):
        self.groups = {"colors": set(dump)}


def test_simulated_cluster_accepts_a_dump_that_names_the_type_of_a_set(raft_cluster):
    class Typed(Tags):
        def dump(self):
            return [type(self.groups["colors"]).__name__, *sorted(self.groups["colors"])]

        def restore(self, dump):
            super().restore(dump[1:])

    cluster = raft_cluster(Typed)
    for tag in ("red", "green"):
        cluster.execute(A, tag)
    cluster.close()


def test_error_names_the_digest_and_a_restart_with_one_is_the_remedy(raft_cluster):
    orders = iter([False, True])
    methods = {}

    def new():
        reverse = next(orders, False)
        dump = {"dump": lambda self: sorted(self.groups["colors"], reverse=reverse)}
        return type("Unordered", (Tags,), dump | methods)()

    cluster = raft_cluster(new, size=2, checkpoint_seconds=1, check=False)
    for tag in ("red", "green"):
        cluster.execute(A, tag)
    cluster.sleep(5)
    with pytest.raises(Diverged, match="override `digest`"):
        cluster.execute(A, "blue")
    methods["digest"] = lambda self: sorted(self.groups["colors"])
    for address in (A, B):
        cluster.start(address)
    cluster.sleep(10)
    assert cluster.read(B, lambda tags: tags.groups["colors"]) == {"red", "green"}


# Status, watching, and handing over


def test_status_shows_the_lag_and_the_last_contact_at_every_member(raft_cluster):
    cluster = raft_cluster(Account)
    leader, follower, down = roles(cluster)
    cluster.sleep(2)
    cluster.kill(down)
    for _ in range(4):
        cluster.execute(leader, 1)
    cluster.sleep(3)
    for address, role in ((leader, "leader"), (follower, "follower")):
        status = call(cluster, address, "status")
        members = status["members"]
        assert json.loads(json.dumps(status)) == status
        assert (status["role"], status["leader"], status["applied_index"]) == (role, leader, status["commit_index"])
        assert (members[follower]["lag"], members[down]["lag"] >= 4) == (0, True)
        assert members[follower]["last_contact"] < 2 < members[down]["last_contact"]
        assert status["problems"] == [f"{down} is unreachable: no route"]
    assert call(raft_cluster(Account), A, "status")["role"] == "starting"


def test_status_shows_a_failing_dump_until_it_works_again(raft_cluster):
    cluster = raft_cluster(Account, size=1, checkpoint_seconds=1, check=False)
    cluster.leader()
    with mock.patch.object(Account, "dump", side_effect=ValueError("no")):
        cluster.execute(A, 1)
        cluster.sleep(3)
        assert call(cluster, A, "status")["problems"] == ["`dump` or `digest` has failed: ValueError('no')"]
    cluster.execute(A, 1)
    cluster.sleep(3)
    assert call(cluster, A, "status")["problems"] == []


def test_watch_yields_each_changed_result_without_polling_until_the_member_stops(raft_cluster):
    cluster = raft_cluster(Account, checkpoint_seconds=1000)
    cluster.execute(A, 1)
    function = mock.Mock(side_effect=vars)  # the same dict each time
    seen = []

    async def watch():
        async for attributes in cluster.members[B].watch(function):
            seen.append(attributes["balance"])

    watcher = cluster.loop.create_task(cluster.at(B, watch()))
    for amount in (0, 2, 0, 3):
        cluster.sleep(1)
        cluster.execute(A, amount)
    cluster.sleep(1)
    function.reset_mock()
    cluster.sleep(10)
    assert (seen, function.call_count) == ([1, 3, 6], 0)
    call(cluster, B, "stop")
    with pytest.raises(Stopped):
        finish(cluster, watcher)


def test_watch_waits_for_a_command_even_if_its_result_equals_nothing(raft_cluster):
    cluster = raft_cluster(Account, size=1, checkpoint_seconds=1000)
    results = cluster.members[A].watch(lambda account: object())
    cluster.run(anext(results))
    with pytest.raises(TimeoutError):
        cluster.run(asyncio.wait_for(anext(results), 5))


def test_leadership_is_handed_to_a_reachable_voter(raft_cluster):
    cluster = raft_cluster(Account)
    first, second, third = roles(cluster)
    call(cluster, first, "transfer_leadership", third)
    call(cluster, first, "transfer_leadership")
    assert cluster.leader() == third
    with pytest.raises(NotLeader):
        call(cluster, first, "transfer_leadership", second)
    cluster.kill(second)
    for target in (second, D):
        with pytest.raises(ChangeRefused):
            call(cluster, third, "transfer_leadership", target)
    call(cluster, third, "transfer_leadership")
    assert cluster.leader() == first
    with pytest.raises(ChangeRefused):
        call(raft_cluster(Account, size=1), A, "transfer_leadership")
