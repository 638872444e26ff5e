"""raft.Member on simulated time: results, deadlines, membership, leadership and digests."""

import asyncio
import collections
import contextlib
import itertools
import runpy
import sqlite3
from pathlib import Path
from unittest import mock

import pytest

import raft
from raft import ChangeRefused, ConfigError, DeadlineExceeded, Diverged, Member, NotLeader, PeerRefused, State
from raft.member import machine, outbox
from raft.member.state import decode_error, encode_error
from tests.raft.account import Account, Overdrawn, balance

A, B, C, D = (f"node{number}:7000" for number in (1, 2, 3, 4))


def follower_of(cluster):
    leader = cluster.leader()
    return next(address for address in cluster.members if address != leader)


def stop_cause(cluster, address):
    with pytest.raises(raft.RaftError) as raised:
        cluster.run(cluster.at(address, cluster.members[address].wait_stopped()))
    return raised.value


def test_every_member_returns_results_and_reads_them(raft_cluster):
    cluster = raft_cluster(Account)
    assert [cluster.execute(address, 2) for address in (A, B, C)] == [2, 4, 6]
    assert [cluster.read(address, balance) for address in (A, B, C)] == [6, 6, 6]
    assert cluster.execute(B, b"\x00\xff\n") == b"\n\xff\x00"


def test_exception_is_the_result_and_does_not_prevent_a_restart(raft_cluster):
    cluster = raft_cluster(Account)
    with pytest.raises(Overdrawn, match="5"):
        cluster.execute(B, -5)
    with pytest.raises(TypeError, match="was applied, but its result"):
        cluster.execute(B, "set")
    for address in (A, B, C):
        cluster.start(address)
    assert cluster.execute(C, 1) == 1


@pytest.mark.parametrize("amount", [7, -7])
def test_member_that_catches_up_by_a_snapshot_gets_the_outcome_of_its_command(raft_cluster, amount):
    cluster = raft_cluster(Account, checkpoint_seconds=0.5)
    cluster.execute(A, 0)
    follower = follower_of(cluster)
    leader = cluster.leader()
    cluster.read(follower, balance)
    cluster.partition([follower], one_way=True)
    call = cluster.loop.create_task(cluster.at(follower, cluster.members[follower].execute(amount, timeout=None)))
    for _ in range(5):
        cluster.sleep(1)
        cluster.execute(leader, 0)
    cluster.heal()
    cluster.run(asyncio.wait([call]))
    assert cluster.members[follower]._life.machine.installed is not None
    if amount > 0:
        assert call.result() == cluster.read(follower, balance) == 7
    else:
        assert (type(call.exception()), call.exception().args) == (Overdrawn, ("overdrawn", 7))
        assert call.exception().missing == 7


def test_replayed_exception_keeps_its_attributes_across_restarts_within_a_budget(raft_cluster, monkeypatch):
    monkeypatch.setattr(machine, "KEYED_BYTES_MAX", 500)
    cluster = raft_cluster(Account, size=1, checkpoint_seconds=1)

    def refusal(amount):
        with pytest.raises(Overdrawn) as raised:
            cluster.execute(A, amount, idempotency_key=amount)
        return raised.value

    for amount in (-1, -2, -3):
        refusal(amount)
    cluster.execute(A, 10)
    cluster.sleep(3)
    cluster.start(A)
    assert vars(refusal(-3)) == {"missing": 3}
    assert (vars(refusal(-1)), refusal(-1).args) == ({}, ("overdrawn", 1))


@pytest.mark.parametrize("args", [(1.5, [2]), ("x" * 20_000,), ("set", {1})], ids=["json", "long", "other"])
def test_replayed_exception_keeps_its_arguments(args):
    assert decode_error(encode_error(ValueError(*args))).args == tuple("{1}" if one == {1} else one for one in args)


def test_key_that_json_changes_is_refused_in_a_command_and_logged_in_a_result(raft_cluster, caplog):
    class Counts(State):
        def apply(self, command):
            return {len(command): 1} if command else {"0": (1, 2)}

    cluster = raft_cluster(Counts, size=1)
    assert (cluster.execute(A, ()), "JSON turns" in caplog.text) == ({"0": [1, 2]}, False)
    cluster.execute(A, [{"1": 2}])
    with pytest.raises(TypeError, match="a key of the command"):
        cluster.execute(A, [{1: 2}])
    assert caplog.text.count("a key in a result") == 1


def test_deadline_says_whether_the_outcome_is_unknown(raft_cluster):
    cluster = raft_cluster(Account)
    cluster.execute(leader := cluster.leader(), 1)
    cluster.partition([leader])
    with pytest.raises(DeadlineExceeded, match="is unknown") as sent:
        cluster.execute(leader, 1)
    with pytest.raises(DeadlineExceeded, match=r"not applied: there is no leader; node.:7000 is unreachable") as unsent:
        cluster.execute(leader, 1)
    assert (sent.value.outcome_unknown, unsent.value.outcome_unknown) == (True, False)
    with pytest.raises(DeadlineExceeded):
        cluster.read(leader, balance)
    assert cluster.read(leader, balance, stale=True) == 1


def test_cancelled_task_meets_a_deadline_in_its_cleanup(raft_cluster):
    async def clean_up():
        asyncio.current_task().cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(1)
        await cluster.members[A].add(D, timeout=3)

    cluster = raft_cluster(Account)
    with pytest.raises(DeadlineExceeded):
        cluster.run(clean_up())


def test_idempotency_key_returns_the_first_result_until_the_key_is_evicted(raft_cluster, monkeypatch):
    monkeypatch.setattr(machine, "KEYS_MAX", 2)
    cluster = raft_cluster(Account)
    assert [cluster.execute(address, 1, idempotency_key="é") for address in (A, B)] == [1, 1]
    with pytest.raises(ValueError, match="another command"):
        cluster.execute(A, 2, idempotency_key="é")
    assert [cluster.execute(C, 1, idempotency_key=key) for key in "xyé"] == [2, 3, 4]


def test_sessions_keep_only_the_results_that_callers_may_still_need(raft_cluster):
    cluster = raft_cluster(Account)
    for address in (A, B, C) * 20:
        cluster.execute(address, 1)
    assert [len(session.outcomes) for session in cluster.members[C]._life.machine.sessions.values()] == [1, 1, 1]


async def test_backlog_is_resent_only_if_it_makes_no_progress():
    box = outbox.CommandOutbox(node_id=1, session=1)
    calls = [box.add(b"j1", b"") for _ in range(3)]
    assert box.take(1000, leading=False)
    for call in calls[:2]:
        box.resend_overdue()
        assert not box.has_more
        box.remove(call)
    box.resend_overdue()
    box.resend_overdue()
    assert box.has_more


def test_commands_beyond_the_limits_are_refused(raft_cluster, monkeypatch):
    monkeypatch.setattr(outbox, "WAITING_MAX", 2)
    cluster = raft_cluster(Account, size=1)

    async def flood():
        return await asyncio.gather(*[cluster.members[A].execute(1) for _ in range(3)], return_exceptions=True)

    assert [type(result) for result in cluster.run(flood())] == [int, int, raft.TooManyProposals]
    with pytest.raises(ValueError, match="may have"):
        cluster.execute(A, bytes(outbox.COMMAND_BYTES_MAX + 1))
    with pytest.raises(TypeError):
        cluster.execute(A, object())


def test_members_that_have_lost_their_disks_do_not_form_a_new_cluster(raft_cluster):
    cluster = raft_cluster(Account)
    cluster.execute(C, 1)
    cluster.partition([C])
    for address in (A, B):
        cluster.kill(address, lose_disk=True)
    for address in (A, B):
        cluster.start(address)
    with pytest.raises(DeadlineExceeded, match="not bootstrapped"):
        cluster.execute(A, 1)
    cluster.heal()
    assert isinstance(stop_cause(cluster, A), PeerRefused)
    with pytest.raises(raft.Stopped, match=r"had another directory: call remove\('node1:7000'\)"):
        cluster.execute(A, 1)


def test_initial_member_that_lost_its_disk_is_refused_by_members_that_joined_later(raft_cluster):
    cluster = raft_cluster(Account, size=1)
    for address in (B, C):
        cluster.start(address, join=A)
        cluster.run(cluster.members[A].add(address))
    cluster.kill(A, lose_disk=True)
    cluster.start(A)
    assert isinstance(stop_cause(cluster, A), PeerRefused)


def test_member_that_has_begun_a_second_cluster_logs_an_error_when_the_first_reaches_it(raft_cluster, caplog):
    cluster = raft_cluster(Account, size=1)
    cluster.start(B, join=A)
    cluster.execute(B, 1)
    cluster.kill(A, lose_disk=True)
    cluster.partition([A])
    cluster.start(A)
    assert (cluster.execute(A, 5), "another cluster" in caplog.text) == (5, False)
    cluster.heal()
    cluster.sleep(3)
    assert f"{B} is in another cluster that lists {A}" in caplog.text


def test_address_that_only_the_leader_fails_to_reach_is_named_at_every_member(raft_cluster):
    cluster = raft_cluster(Account)
    leader = cluster.leader()
    follower = follower_of(cluster)
    with pytest.raises(DeadlineExceeded, match=f"{D} is unreachable from {leader}: no route"):
        cluster.run(cluster.members[follower].add(D, timeout=3))
    cluster.start(D, join=follower)
    cluster.listeners[D].respond = mock.AsyncMock(side_effect=ConnectionError)  # a firewall lets only its own calls out
    with pytest.raises(DeadlineExceeded, match=f"not been added.*{D} is unreachable from {leader}"):
        cluster.read(D, balance, timeout=3)


@pytest.mark.parametrize("is_compacted", [False, True])
def test_cluster_of_one_moves_and_grows_at_its_new_address(raft_cluster, is_compacted):
    cluster = raft_cluster(Account, size=1, checkpoint_seconds=1 if is_compacted else 1000)
    for _ in range(20):
        cluster.execute(A, 1)
        cluster.sleep(0.3)

    def move(old, new):
        cluster.kill(old)
        cluster._disks[new] = cluster._disks.pop(old)
        cluster.start(new, peers=[])

    for old, new in ((A, D), (D, B)):
        move(old, new)
        assert (cluster.leader(), cluster.members[new].members, cluster.read(new, balance)) == (new, [new], 20)
    cluster.start(A, join=B)
    cluster.run(cluster.members[A].add(A))
    assert (cluster.execute(A, 1), cluster.members[A].members) == (21, [A, B])
    with pytest.raises(ConfigError, match=rf"belongs to the member at {B}.*remove\('{B}'\)"):
        move(B, C)


@pytest.mark.parametrize("seed", range(3))
def test_removal_that_a_new_leader_overwrites_does_not_stop_the_member(raft_cluster, seed):
    cluster = raft_cluster(Account, seed=seed)
    cluster.execute(A, 1)
    cluster.sleep(2)
    old = cluster.leader()
    member = follower_of(cluster)
    cluster.loss = 1
    with pytest.raises(DeadlineExceeded):
        cluster.run(cluster.at(old, cluster.members[old].remove(member, timeout=0.3)))
    assert member not in cluster.members[old].members
    cluster.partition([old])
    cluster.loss = 0
    cluster.execute(member, 1)
    cluster.processes[old].thread_delay = lambda: 1_500_000_000  # the old leader truncates its log slowly
    cluster.heal()
    cluster.sleep(6)
    assert cluster.execute(member, 1) == 3


def test_repeated_removal_does_not_remove_a_new_member_at_the_same_address(raft_cluster):
    cluster = raft_cluster(Account, size=4)
    cluster.execute(A, 1)
    leader = cluster.leader()
    lost, caller, _ = (address for address in cluster.addresses if address != leader)
    cluster.kill(lost, lose_disk=True)
    call = cluster.loop.create_task(cluster.at(caller, cluster.members[caller].remove(lost)))
    while lost in cluster.members[leader].members:
        cluster.sleep(0.0005)
    cluster.pause(caller)  # the response is late, so the request is repeated
    cluster.sleep(1)
    cluster.start(lost, join=leader)
    cluster.sleep(3)
    cluster.heal()
    cluster.sleep(5)
    assert (call.result(), cluster.execute(lost, 1)) == (None, 2)


@pytest.mark.parametrize(
    ("error", "raised"), [(OverflowError(10**5000), OverflowError), (SystemExit(), RuntimeError)], ids=["huge", "exit"]
)
def test_unusual_exception_does_not_stop_the_cluster(raft_cluster, error, raised):
    class Raising(State):
        def apply(self, command):
            raise error

    cluster = raft_cluster(Raising)
    for address in (A, B):
        with pytest.raises(raised):
            cluster.execute(address, None)


@pytest.mark.parametrize(
    ("shared", "own"),
    [
        ({"rows": {}}, {}),
        ({"__slots__": ("count",)}, {}),
        ({}, {"rows": collections.defaultdict(int)}),
        ({}, dict.fromkeys("ab", [])),  # noqa: RUF024
        ({}, {"pairs": [(1, 2)]}),
    ],
)
def test_default_dump_refuses_a_state_that_it_would_not_restore(shared, own):
    state = type("Unusual", (Account,), shared)()
    vars(state).update(own)
    with pytest.raises(TypeError):
        state.dump()


def test_different_peer_lists_are_refused(raft_cluster):
    cluster = raft_cluster(Account, size=0)
    cluster.start(A, peers=[B, C])
    with pytest.raises(ConfigError, match="has the peers"):
        cluster.start(B, peers=[A])


def test_cluster_of_one_grows_and_replaces_its_first_member(raft_cluster):
    cluster = raft_cluster(Account, size=1, checkpoint_seconds=1)
    for _ in range(5):
        cluster.execute(A, 1)
        cluster.sleep(2)
    cluster.start(B, join=A)
    assert cluster.execute(B, 1) == 6
    cluster.start(C, peers=[A, B])
    with pytest.raises(DeadlineExceeded, match="not been added"):
        cluster.read(C, balance)
    cluster.run(cluster.members[B].add(C))
    cluster.run(cluster.members[A].remove(A))
    assert isinstance(stop_cause(cluster, A), raft.Removed)
    assert cluster.execute(C, 1) == 7
    assert cluster.members[C].members == [B, C]


def test_lagging_member_finds_a_leader_that_joined_while_it_was_down(raft_cluster):
    cluster = raft_cluster(Account)
    cluster.execute(C, 1)
    cluster.kill(C)
    cluster.start(D, join=A)
    cluster.run(cluster.members[A].add(D))
    while (leader := cluster.leader()) != D:
        cluster.start(leader)
    cluster.start(C)
    assert cluster.execute(C, 1) == 2


def test_member_that_was_removed_while_down_stops_after_its_restart(raft_cluster):
    cluster = raft_cluster(Account)
    cluster.execute(C, 1)
    cluster.kill(C)
    with pytest.raises(ChangeRefused, match="no majority of the remaining"):
        cluster.run(cluster.members[A].remove(B))
    with pytest.raises(ChangeRefused, match="not a member"):
        cluster.run(cluster.members[A].remove(D))
    cluster.run(cluster.members[A].remove(C))
    cluster.start(C)
    assert isinstance(stop_cause(cluster, C), raft.Removed)


def test_leadership_is_cancelled_on_a_partitioned_leader_and_moves_with_a_higher_term(raft_cluster):
    cluster = raft_cluster(Account)
    events = []

    async def lead(member):
        while True:
            with contextlib.suppress(NotLeader):
                async with member.leadership() as term:
                    events.append((member.address, term))
                    await asyncio.Event().wait()
            events.append((member.address, "lost"))

    for address, member in cluster.members.items():
        cluster.processes[address].spawn(lead(member))
    cluster.sleep(5)
    [(first, term)] = events
    cluster.partition([first])
    cluster.sleep(10)
    events.remove((first, "lost"))
    assert (len(events), events[1][0], events[1][1] > term) == (2, cluster.leader(), True)


def drifting(errors):
    """Return a factory of accounts, each of which wrongly adds the next of `errors` to a deposit of 7."""

    def new():
        error = next(errors)

        class Drifting(Account):
            def apply(self, amount):
                return super().apply(amount + error * (amount == 7))

        return Drifting()

    return new


def test_member_with_a_different_state_keeps_refusing_calls(raft_cluster, caplog):
    cluster = raft_cluster(drifting(iter([1, 0, 0, 1])), check=False)
    for amount in (1, 7):
        cluster.execute(B, amount)
        cluster.sleep(15)
    assert cluster.leader() != A
    assert f"the state of {B} differs from that of ['{A}']" in caplog.text
    for fault in (lambda: None, lambda: cluster.start(A), lambda: cluster.kill(C)):
        fault()
        cluster.sleep(15)
        with pytest.raises(Diverged, match="not deterministic"):
            cluster.read(A, balance)
        assert (cluster.read(A, balance, stale=True), cluster.read(B, balance)) == (9, 8)


def test_cluster_in_which_all_states_differ_recovers_by_shrinking_to_one_member(raft_cluster):
    cluster = raft_cluster(drifting(itertools.count()))
    cluster.execute(A, 7)
    cluster.sleep(15)
    for address in (A, B, C):
        with pytest.raises(Diverged):
            cluster.execute(address, 1)
    for address in (A, C):
        cluster.run(cluster.members[B].remove(address))
    cluster.sleep(5)
    assert cluster.read(B, balance) == 8


def test_state_that_does_not_survive_json_is_reported_and_the_log_is_kept(raft_cluster, caplog):
    class Table(State):
        def apply(self, key):
            self.rows = {key: True}

    cluster = raft_cluster(Table, size=1, checkpoint_seconds=1, check=False)
    for _ in range(4):
        cluster.execute(A, 1)
        cluster.sleep(2)
    assert "a key into a string" in caplog.text
    cluster.start(A)
    assert cluster.read(A, lambda table: table.rows) == {1: True}


@pytest.mark.parametrize(
    "arguments",
    [{"address": "7000"}, {"address": "http://a:1"}, {"peers": ["a:70000"]}, {"join": A}, {"join": B, "peers": [C]}],
)
def test_unusable_addresses_are_refused(arguments):
    with pytest.raises(ConfigError):
        Member(Account(), "unused", **{"address": A, **arguments})


def test_state_that_overrides_dump_without_restore_is_refused():
    with pytest.raises(TypeError, match="must also override"):
        Member(type("Half", (Account,), {"dump": lambda self: []})(), "unused", A)


@pytest.mark.usefixtures("quiet_simulation")
def test_sqlite_example_has_atomic_and_deterministic_transactions(raft_cluster):
    example = runpy.run_path(str(Path(raft.__file__).parents[1] / "examples/sqlite/replicated_sqlite.py"))
    cluster = raft_cluster(example["Database"], checkpoint_seconds=1)
    cluster.execute(A, [["create table t (n check (n < 3), at default current_time)", []]])
    insert = "insert into t values (?, x'ff') returning *"
    assert cluster.execute(B, [[insert, [1]]]) == [[[1, "ff"]]]
    endless = "with recursive r(n) as (select 1 union all select n + 1 from r) select count(*) from r"
    refused = ["insert into t values (3, 0)", "insert into t (n) values (1)", "select random()", "commit", endless]
    for sql in [*refused, "create temp table u (n)", "attach ':memory:' as other"]:
        with pytest.raises(sqlite3.DatabaseError):
            cluster.execute(C, [[insert, [2]], [sql, []]])
    with pytest.raises(sqlite3.OperationalError, match="readonly"):
        cluster.read(A, lambda database: database.select("delete from t"))
    cluster.sleep(3)
    cluster.start(B)
    cluster.execute(B, [[insert, [2]]])
    cluster.sleep(5)
    assert [cluster.read(at, lambda db: db.select("select n from t")) for at in (A, B, C)] == [[[1], [2]]] * 3


@pytest.mark.usefixtures("quiet_simulation")
def test_sqlite_example_replicates_full_text_tables_and_schema_changes(raft_cluster):
    example = runpy.run_path(str(Path(raft.__file__).parents[1] / "examples/sqlite/replicated_sqlite.py"))
    cluster = raft_cluster(example["Database"], checkpoint_seconds=1)
    tables = {"a": "fts4(body)", "b": "fts5(body)", "c": "fts4(body, content='')"}
    schema = [f"create virtual table {name} using {module}" for name, module in tables.items()]
    schema += ["create table t (n)", "alter table t add column m check (m > 0)", "pragma user_version = 2"]
    cluster.execute(A, [[sql, []] for sql in schema])
    cluster.sleep(3)
    cluster.start(C)
    text = " ".join(f"word{number}" for number in range(400))
    cluster.execute(A, [[f"insert into {name} (rowid, body) values (1, ?)", [text]] for name in tables])
    cluster.sleep(3)
    for name in tables:
        query = f"select rowid from {name} where {name} match 'word7'"
        assert cluster.read(C, lambda database, query=query: database.select(query)) == [[1]]
    for sql in ("pragma foreign_keys = off", "select * from pragma_data_version"):
        with pytest.raises(sqlite3.DatabaseError):
            cluster.execute(A, [[sql, []]])


def test_digest_that_is_a_function_is_compared_and_does_not_hold_up_commands(raft_cluster):
    events = []

    def new(errors=iter([1, 0, 0])):  # noqa: B008
        state = drifting(errors)()
        type(state).digest = lambda self: lambda copy=self.balance: events.append("hashed") or copy
        return state

    cluster = raft_cluster(new, check=False, checkpoint_seconds=20)
    cluster.execute(B, 7)
    events.clear()  # the first members have compared their first states
    runtime = cluster.members[B]._life.machine._runtime
    run_aside = runtime.run_aside
    resumed = asyncio.Event()

    async def slowly(function, *arguments):
        if not arguments:
            await resumed.wait()
        return await run_aside(function, *arguments)

    runtime.run_aside = slowly
    cluster.sleep(25)
    assert (cluster.execute(B, 1), len(events)) == (8, 2)
    resumed.set()
    cluster.sleep(3)
    with pytest.raises(Diverged):
        cluster.read(A, balance)


def test_stopping_a_member_interrupts_both_holding_and_awaiting_leadership(raft_cluster):
    cluster = raft_cluster(Account)
    errors = {}

    async def lead(member):
        try:
            async with member.leadership():
                await asyncio.Event().wait()
        except raft.RaftError as error:
            errors[member.address] = type(error)

    leader = cluster.leader()
    for address, member in cluster.members.items():
        cluster.processes[address].spawn(lead(member))
    cluster.sleep(1)
    for address in sorted(cluster.members, key=lambda address: address == leader):
        cluster.run(cluster.at(address, cluster.members[address].stop()))
    cluster.sleep(1)
    assert errors == dict.fromkeys([A, B, C], raft.Stopped) | {leader: NotLeader}


def test_state_that_is_too_large_for_a_snapshot_is_logged(raft_cluster, caplog):
    cluster = raft_cluster(Account, size=1)
    for limit in (machine.STATE_BYTES_MAX, 10):
        with mock.patch.object(machine, "STATE_BYTES_MAX", limit):
            cluster.execute(A, 1)
            cluster.sleep(30)
        assert ("no member can catch up" in caplog.text) == (limit == 10)
