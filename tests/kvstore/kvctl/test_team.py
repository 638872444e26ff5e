"""Two teams on one member: each sees its own things, and both use the same ids and names."""

import asyncio
import sys
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack, aclosing, closing
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest

from kvstore.client import CaughtUp, Client, SyncClient, errors, txn
from kvstore.common.queues.task_rules import qualified
from kvstore.kvctl.main import SUBCOMMANDS
from kvstore.pb.keys_pb2 import SignalRequest
from kvstore.pb.tasks_pb2 import Task, TaskCancelRequest
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.tasks import App, Worker
from kvstore.tasks.function import make_task
from kvstore.tasks.workflows import child, wait_for
from tests.kvstore.client.clusters import Cluster
from tests.kvstore.kvctl.processes import kvctl
from tests.kvstore.operations.backup.loading import load_file
from tests.support import cluster, waiting

pytestmark = pytest.mark.slow

Clients = dict[str, SyncClient]
ROOT = "--user=root:pw"


class OneMember(Cluster):
    def __init__(self, folder: Path) -> None:
        cluster.Cluster.__init__(self, 1, folder, flags=["--bcrypt-cost=4"])


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with OneMember(tmp_path_factory.mktemp("teams")) as running:
        yield running


@pytest.fixture(scope="module")
def users(alone: Cluster) -> Iterator[Clients]:
    names = ("root", "a", "b", "viewer")
    with SyncClient(alone.endpoints) as client:
        for name in names:
            client.auth.user_add(name, "pw")
    for team in "ab":
        made = kvctl(alone, "team", "set", team, team, "--max-bytes=10MB")
        assert (made.code, "only after `kvctl auth enable`" in made.error) == (0, True)
    kvctl(alone, "auth", "enable").ok()
    with ExitStack() as stack:
        yield {name: stack.enter_context(SyncClient(alone.endpoints, user=name, password="pw")) for name in names}


def test_team_set_prints_only_what_it_changes(alone: Cluster, users: Clients) -> None:
    revision = users["root"].auth.status().revision
    assert kvctl(alone, ROOT, "team", "set", "a", "a", "--max-bytes=10MB").ok() == b"the team a is up to date\n"
    changes = kvctl(alone, ROOT, "team", "set", "a", "--max-keys=999").ok()
    assert (changes.count(b"set the quota of the prefix"), b"kvstore/tasks/" in changes) == (4, False)
    kvctl(alone, ROOT, "team", "set", "c", "nobody").failed(1, "no user nobody")
    assert "1 to 64 letters" in kvctl(alone, ROOT, "team", "set", "a.b").error
    assert users["root"].auth.status().revision == revision
    assert [one.max_bytes for one in users["a"].quotas().prefixes] == [10**7] * 6


def test_team_of_an_older_release_gains_no_room_unless_its_limit_is_given(alone: Cluster, users: Clients) -> None:
    root = users["root"]
    root.set_prefix_quota("kvstore/tasks/old.", max_bytes=10_000)

    def has_new_queues(*flags: str) -> bool:
        assert kvctl(alone, ROOT, "team", "set", "old", *flags).code == 0
        return any(permission.key == b"kvstore/tasks/old/" for permission in root.auth.role_get("old").permissions)

    assert not has_new_queues()
    assert "--max-bytes" in kvctl(alone, ROOT, "team", "set", "old").error
    assert not has_new_queues("--max-finished-bytes=1MB")
    assert has_new_queues("--max-bytes=5000")
    assert [one.max_bytes for one in root.quotas().prefixes if one.prefix.startswith(b"kvstore/tasks/old")] == [
        5000
    ] * 2


def test_lists_of_keys_changes_and_leases_omit_the_other_team(alone: Cluster, users: Clients) -> None:
    a = users["a"]
    leases = {}
    for number in range(2):
        for team in "ab":
            leases[team] = users[team].lease_grant(600).id
            users[team].put(f"{team}/{number}", "v", lease=leases[team])
            users[team].publish(f"{team}.news", "m", key=str(number))
    keys = [b"a/0", b"kvstore/topics/a.news/0", b"a/1", b"kvstore/topics/a.news/1"]
    assert [one.event.kv.key for one in a.history(only_readable=True)] == keys
    assert [one.event.kv.key for one in a.history(only_readable=True, backwards=True, limit=3)] == keys[:0:-1]
    with pytest.raises(errors.PermissionDenied):
        list(a.history())
    for words in (["get", "", "--prefix", "--only-readable"], ["history", "state"]):
        assert kvctl(alone, "--user=a:pw", *words, "--keys-only", "--limit=3").ok().split() == sorted(keys)[:3]
    listed = kvctl(alone, "--user=a:pw", "lease", "list").ok().decode()
    assert [f"{lease:016x}" in listed for lease in leases.values()] == [True, False]
    changes = iter(a.follow(only_readable=True, from_revision=a.get("a/0").header.revision + 1))
    assert isinstance(next(changes), CaughtUp)
    for team in "ba":
        users[team].put(f"{team}/live", "v")
    assert next(changes).event.kv.key == b"a/live"


def test_no_list_or_policy_names_anything_of_another_team(alone: Cluster, users: Clients) -> None:
    root = users["root"]
    teams = ("ours", "theirs")
    root.set_history_retention(prefixes={f"{team}/": timedelta(days=1) for team in teams})
    for team in teams:
        root.auth.user_add(team, "pw")
        kvctl(alone, ROOT, "team", "set", team, team, "--max-bytes=1MB", "--max-rate=9999").ok()
        root.keep_history(f"{team}/kept/")
        root.tasks.set_queue(f"{team}.q", paused=True)
        for command in (
            f"put {team}/key v --ttl=1h",
            f"stream append {team}/stream event",
            f"topic publish {team}.news m",
            f"subscription set {team}.group --topic={team}.news",
            f"task submit f --queue={team}.q",
            f"task schedule {team}-nightly f --every=1h --queue={team}.q",
        ):
            assert kvctl(alone, f"--user={team}:pw", *command.split()).code == 0, command

    showing_own = ["history", "history state", "history retention", "quota list", "topic list", "subscription list"]
    showing_own += ["task list", "task queue", "task schedule", "user get ours", "role get ours"]
    others = [path for path in SUBCOMMANDS if path.endswith((" list", " status")) and path not in showing_own]
    others += ["quota cluster", "auth workers", "peers", "user get theirs", "role get theirs"]
    for command in (*showing_own, *others):
        for form in ("simple", "json"):
            printed = kvctl(alone, "--user=ours:pw", "-w", form, *command.split())
            text = printed.out + printed.error.encode()
            assert b"theirs" not in text, command
            assert b64encode(b"theirs") not in text, command
            if command in showing_own and form == "simple":
                assert b"ours" in printed.ok(), command
    assert len(root.history_retention().prefixes) == 2
    for team in teams:
        root.tasks.delete_schedule(f"{team}-nightly")


def test_lock_that_loses_its_permission_says_so(alone: Cluster, users: Clients) -> None:
    users["root"].auth.user_add("locker", "pw")
    kvctl(alone, ROOT, "team", "set", "locks", "locker").ok()
    revoke = [f"{sys.prefix}/bin/kvctl", f"--endpoints={alone.endpoints[0]}", ROOT, "user", "revoke-role"]
    command = ["sh", "-c", '"$@" locker locks; exec sleep 1000', "-", *revoke]
    held = kvctl(alone, "--user=locker:pw", "lock", "--ttl=9", "locks/a", "--", *command)
    held.failed(1, "the lock was lost", "permission denied")


def test_history_of_many_permissions_omits_the_keys_between_them(users: Clients) -> None:
    root = users["root"]
    root.auth.role_add("even")
    root.auth.user_grant_role("viewer", "even")
    keys = [b"n/%02d" % number for number in range(40)]
    for key in keys[::2]:
        root.auth.role_grant_permission("even", "read", key)
    root.txn(then=[txn.put(key, "v") for key in reversed(keys)])
    assert [one.event.kv.key for one in users["viewer"].history("n/", prefix=True, only_readable=True)] == keys[-2::-2]


def test_id_is_looked_up_in_the_queues_of_its_user(users: Clients) -> None:
    root = users["root"]
    a = users["a"]
    b = users["b"]
    for team in "ab":
        users[team].tasks.submit([Task(id="order-7", queue=f"{team}.ids", is_workflow=True)])
    assert b.tasks.find() == ([b.tasks.get("order-7")], "")
    b.txn(then=[txn.signal("order-7", "paid")])
    assert (len(a.tasks.journal("order-7")), len(b.tasks.journal("order-7"))) == (0, 1)
    for act in (
        partial(root.tasks.cancel, exact=False),
        partial(root.tasks.retry, exact=False),
        root.tasks.delete,
        lambda id_: root.txn(then=[SignalRequest(id=id_, name="s", is_exact=False)]),
    ):
        with pytest.raises(errors.PreconditionFailed, match=f"several queues .* {qualified('a.ids', 'order-7')}"):
            act("order-7")
    root.txn(then=[txn.signal("order-7", "s")])  # as in earlier releases: the task that has exactly this id
    assert len(a.tasks.journal("order-7")) == 1
    assert b.tasks.cancel("order-7") == "cancelled"
    b.tasks.retry("order-7")
    assert root.tasks.cancel(qualified("a.ids", "order-7")) == "cancelled"
    assert (a.tasks.get("order-7").state, b.tasks.get("order-7").state) == ("cancelled", "waiting")
    b.tasks.cancel("order-7", force=True)
    b.tasks.delete("order-7")
    root.tasks.delete("order-7")


@pytest.mark.parametrize("prefix", ["bill-", "parcel-"])  # these sort before and after the qualified ids
def test_prefix_finds_a_task_whose_id_another_team_had_first(users: Clients, prefix: str) -> None:
    ids = {}
    for team, numbers in (("a", "12"), ("b", "123")):
        tasks = [Task(id=prefix + number, queue=f"{team}.list{number}") for number in numbers]
        ids[team] = sorted(users[team].tasks.submit(tasks).ids)

    for team in "ab":
        find_all = users[team].tasks.find_all
        assert [task.id for task in find_all(prefix=prefix)] == ids[team]
        assert sorted(task.id for task in find_all(prefix=prefix, newest_first=True)) == ids[team]
        assert [task.queue for task in find_all(prefix=prefix + "2")] == [f"{team}.list2"]
        assert len(list(find_all(prefix=prefix, queue=f"{team}.list1"))) == 1
        assert not list(find_all(prefix="kv"))
        assert not list(find_all(prefix="kv", newest_first=True))
        for id_ in ids[team]:
            assert [task.id for task in find_all(prefix=id_)] == [id_]

    after = ""
    for id_ in ids["b"]:
        (task,), after = users["b"].tasks.find(prefix=prefix, limit=1, after=after)
        assert task.id == id_


async def test_teams_give_their_children_the_same_id(alone: Cluster, users: Clients) -> None:
    async def run_as(team: str, user: str) -> None:
        async with App(alone.endpoints, user=user, password="pw", task_defaults={"queue": f"{team}.runs"}) as app:

            @app.workflow(name="inner")
            async def inner() -> str:
                return await wait_for("go", str)

            @app.workflow(name="outer")
            async def outer() -> str:
                started = await child(inner.using(id="child"))
                await started.signal("go", team)
                return await started.result()

            worker = Worker(app, [f"{team}.runs"])
            running = asyncio.create_task(worker.run())
            try:
                assert await (await app.submit(outer.using(id="parent"))).result(30) == team
            finally:
                worker.stop()
                await running
        assert [one.queue for one in users[team].tasks.find(parent="parent")[0]] == [f"{team}.runs"]

    await run_as("a", "a")
    await run_as("b", "root")  # for root, both ids are ambiguous


def test_teams_have_schedules_with_the_same_name(alone: Cluster, users: Clients) -> None:
    root = users["root"].tasks
    for team in "abab":
        users[team].tasks.set_schedule("nightly", Task(queue=f"{team}.old"), every=3600, owner="app")
    users["b"].tasks.set_schedule("nightly", Task(queue="b.new"), every=1, owner="app")
    assert [(one.name, one.queue) for one in users["b"].tasks.schedules(owner="app")] == [("nightly", "b.new")]
    last_id = waiting.wait_for(lambda: users["b"].tasks.schedules()[0].last_id, "a run of the schedule")
    assert last_id.startswith("nightly@")
    for act in (root.delete_schedule, root.pause_schedule):
        with pytest.raises(errors.PreconditionFailed, match="several queues"):
            act("nightly")
    root.pause_schedule("nightly", queue="b.new")
    assert [(one.queue, one.paused) for one in root.schedules()] == [("a.old", False), ("b.new", True)]
    kvctl(alone, ROOT, "task", "schedule", "nightly", "--delete", "--queue=a.old").ok()
    users["b"].tasks.delete_schedule("nightly", owner="app")
    assert root.schedules() == []


def test_reader_cannot_work(alone: Cluster, users: Clients) -> None:
    async def register(user: str) -> None:
        async with (
            Client(alone.endpoints, user=user, password="pw") as client,
            client.session(60) as session,
            aclosing(aiter(client.tasks.work(session.lease, ["a.work"], 1))) as responses,
        ):
            await anext(responses)

    users["root"].auth.role_add("look")
    users["root"].auth.role_grant_permission("look", "read", "kvstore/tasks/", prefix=True)
    users["root"].auth.user_grant_role("viewer", "look")
    assert "to run their workers: viewer" in kvctl(alone, ROOT, "auth", "workers").error
    kvctl(alone, ROOT, "auth", "workers", "read").failed(2, "must be readwrite")
    with pytest.raises(errors.ClientError, match="cannot be turned off"):
        users["root"].auth.set_access(workers_need_write=False)
    with pytest.raises(errors.PermissionDenied):
        asyncio.run(register("viewer"))
    asyncio.run(register("a"))
    assert users["a"].auth.access().queue_readers == ()
    assert b"Workers need readwrite" in kvctl(alone, ROOT, "auth", "workers", "readwrite").ok()


def test_backup_role_takes_backups_and_nothing_else(alone: Cluster, users: Clients, tmp_path: Path) -> None:
    save = ("--user=viewer:pw", "snapshot", "save", str(tmp_path / "snapshot.db"))
    assert "permission denied" in kvctl(alone, *save).error
    users["root"].auth.role_add("kvstore/backup")
    users["root"].auth.user_grant_role("viewer", "kvstore/backup")
    kvctl(alone, *save).ok()
    kvctl(alone, "--user=viewer:pw", "backup", "create", str(tmp_path / "backup")).ok()
    with pytest.raises(errors.PermissionDenied):
        users["viewer"].auth.user_list()


def test_snapshot_keeps_the_permission_that_workers_need(alone: Cluster, users: Clients, tmp_path: Path) -> None:
    users["root"].auth.set_access(workers_need_write=True)
    kvctl(alone, ROOT, "snapshot", "save", str(tmp_path / "file")).ok()
    with closing(MvccStore.open(tmp_path / "store")) as store:
        load_file(tmp_path / "file", store, 0)
        store.engine._db.flush()
    with closing(MvccStore.open(tmp_path / "store")) as store:
        assert store.auth.workers_need_write


def test_kvctl_says_whose_schedule_it_replaces(alone: Cluster, users: Clients) -> None:
    users["root"].tasks.set_schedule("monthly", Task(queue="a.q"), every=3600)
    moved = kvctl(alone, ROOT, "task", "schedule", "monthly", "f", "--every=1h", "--queue=b.q")
    assert "replaced the schedule monthly of the queue a.q" in moved.error
    users["b"].tasks.delete_schedule("monthly")


def test_kvctl_warns_if_it_shows_one_of_several_tasks_with_an_id(alone: Cluster, users: Clients) -> None:
    for team in "ab":
        users[team].tasks.submit([Task(id="shown", queue=f"{team}.q")])
    warning = kvctl(alone, ROOT, "task", "show", "shown").error
    assert "showing the task of the queue a.q" in warning
    assert qualified("b.q", "shown") in warning


def test_the_limit_of_finished_tasks_follows_max_bytes_until_it_is_set_apart(alone: Cluster, users: Clients) -> None:
    for flag, expected in [("bytes=1MB", 1), ("bytes=2MB", 2), ("finished-bytes=9MB", 9), ("bytes=3MB", 9)]:
        kvctl(alone, ROOT, "team", "set", "ops", f"--max-{flag}").ok()
        limits = {quota.prefix: quota.max_finished_bytes for quota in users["root"].quotas().prefixes}
        assert limits[b"kvstore/tasks/ops."] == expected * 10**6


def test_an_id_can_be_derived_from_a_qualified_id() -> None:
    derived = qualified("b.q", "order-7") + "-mail"
    assert make_task("f", [], {}, {"id": derived}).id == derived.removeprefix("kvstore/id/")


def test_an_id_that_has_expired_does_not_select_the_task_of_another_own_queue(users: Clients) -> None:
    a = users["a"]
    b = users["b"]
    for client, queue in ((a, "a.first"), (a, "a.second"), (b, "b.third")):
        client.tasks.submit([Task(id="o9", queue=queue)])
    a.tasks.cancel("o9")
    a.tasks.dismiss("o9")
    for client in (a, users["root"]):
        for exact in (None, False):
            with pytest.raises(errors.NotFound):
                client.tasks.cancel("o9", exact=exact)
    assert b.tasks.get("o9").queue == "b.third"


async def test_a_repeated_request_for_a_shared_id_is_not_denied(alone: Cluster, users: Clients) -> None:
    for team in "ab":
        users[team].tasks.submit([Task(id="again", queue=f"{team}.q")])
    async with Client(alone.endpoints, user="b", password="pw") as client:
        for _ in range(2):
            await client._calls.mutate(lambda e: e.tasks.Cancel, TaskCancelRequest(id="again"), None, "cancel again")
    assert [users[team].tasks.get("again").state for team in "ab"] == ["waiting", "cancelled"]


def test_a_team_does_not_see_a_lease_without_keys_beside_hidden_ones(users: Clients) -> None:
    fresh = users["a"].lease_grant(600).id
    used = users["a"].lease_grant(600).id
    users["a"].put("a/leased", "", lease=used)
    assert not {fresh, used} & set(users["b"].leases(only_readable=True).ids)
