"""With authentication on, the commands of workflows need permissions on the run's queue, and reach no other queue."""

import pytest

from kvstore.common.queues.task_rules import new_id, qualified
from kvstore.errors import KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.auth_pb2 import Permission
from kvstore.pb.keys_pb2 import KeysOp, KeysTxnRequest
from kvstore.pb.tasks_pb2 import RUNNING, Task, TaskCommand, TaskSetScheduleResponse
from kvstore.queues.state.tasks import redirects
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.schedules import list_schedules
from kvstore.store.state.receipts import OPAQUE
from tests.kvstore.queues.state.workflows.support import (
    NEVER_TRUE,
    Kind,
    assert_counters_match,
    increment,
    run,
    signal,
    then,
)
from tests.kvstore.store.state.auth_support import HASHED, permission, setup

READ = Permission.READ
WRITE = Permission.WRITE
READWRITE = Permission.READWRITE
USERS = {
    "owner": {"q": READWRITE, "readable": READ, "writable": WRITE},
    "worker": {"q": READWRITE},
    "reader": {"q": READ},
    "sender": {"q": WRITE},
    "stranger": {"other": READWRITE},
}


@pytest.fixture(autouse=True)
async def users(runs):
    """Start the run "r" in the queue "q", and turn authentication on."""
    await runs.start()
    for name, queues in USERS.items():
        await runs.must(
            pb.AuthRoleAddRequest(name=name),
            *[permission(name, f"kvstore/tasks/{queue}".encode(), kind=kind) for queue, kind in queues.items()],
            pb.AuthUserAddRequest(name=name, hashedPassword=HASHED),
            pb.AuthUserGrantRoleRequest(user=name, role=name),
        )
    await runs.must(*setup())


def denied():
    return pytest.raises(KvError, match="permission denied")


@pytest.mark.parametrize("user", ["reader", "sender", "stranger"])
async def test_only_workers_of_the_queue_can_change_a_running_run(runs, user):
    runs.user = user
    with denied():
        await runs.step("a")
    with denied():
        await runs.drop(1)
    assert "permission denied" in (await runs.suspend()).message
    assert "permission denied" in (await runs.fail(runs.held(), is_cancelled=True)).message
    runs.user = "worker"
    with denied():
        await runs.step("a", keys_txn=then(increment()))
    assert (await runs.step("a")).number == 1


@pytest.mark.parametrize("user", ["reader", "stranger"])
async def test_signal_cancel_and_retry_need_write_permission(runs, user):
    runs.user = user
    for request in (
        lambda: runs.send(signal()),
        lambda: runs.send(KeysOp(request_txn=KeysTxnRequest(compare=NEVER_TRUE, failure=[signal()]))),
        lambda: runs.start_with(run("new", "other"), then(signal())),
        lambda: runs.step("a", keys_txn=then(signal())),
        lambda: runs.finish(keys_txn=then(signal())),
        runs.cancel,
        lambda: runs.cancel(force=True),
        runs.retry,
    ):
        with denied():
            await request()
    assert (runs.journal(), runs.state_of()) == ([], RUNNING)


async def test_refused_signal_does_not_reveal_the_kind_or_state_of_a_task(runs):
    runs.user = "owner"
    await runs.submit(Task(id="plain", queue="q"))
    await runs.finish()
    runs.user = "stranger"
    for id_ in ("plain", "r"):
        with denied():
            await runs.send(signal(id_))


async def test_signal_needs_a_current_login(runs):
    with pytest.raises(KvError, match="user name is empty"):
        await runs.send(signal())
    runs.user = "sender"
    with pytest.raises(KvError, match="revision of auth store is old"):
        await runs.send(signal(), auth_revision=1)


async def test_journal_names_the_user_on_every_path(runs):
    runs.user = "sender"
    await runs.send(signal())
    await runs.send(signal(), tag=bytes(8) + OPAQUE + b"key")
    await runs.start_with(Task(id="t", queue="q"), then(signal()))
    await runs.cancel()
    runs.user = "owner"
    await runs.finish("t", keys_txn=then(signal()))
    await runs.step("a", keys_txn=then(signal()))
    await runs.dead_letter()
    await runs.retry()
    assert [one.user for one in runs.journal() if one.kind != Kind.STEP] == ["sender"] * 4 + ["owner"] * 3


async def test_child_needs_read_and_write_permission_on_its_queue(runs):
    runs.user = "owner"
    for queue in ("readable", "writable", "other", "kvstore/backup"):
        with denied():
            await runs.child(run("c", queue))
    assert (await runs.step("a", tasks=[run("follow-up", "writable")])).completed
    assert (await runs.child(run("c"))).completed


async def test_signal_with_start_reaches_its_own_run_if_another_queue_has_the_id(runs):
    runs.user = "stranger"
    for _ in range(2):
        await runs.start_with(run(queue="other"), then(signal()))
    assert (runs.kinds(qualified("other", "r")), runs.journal()) == ([Kind.SIGNAL] * 2, [])


async def test_completion_signals_its_follow_up_if_another_queue_has_the_id(runs):
    runs.user = "root"
    await runs.submit(Task(id="t", queue="q"))
    await runs.finish("t", tasks=[run(queue="other")], keys_txn=then(signal()))
    assert (runs.kinds(qualified("other", "r")), runs.journal()) == ([Kind.SIGNAL], [])


async def test_child_is_refused_if_its_queue_has_the_id_in_qualified_form(runs):
    """Otherwise the child would count as a duplicate, and its parent would wait forever."""
    runs.user = "root"
    await runs.submit(Task(id="c", queue="other"))
    await runs.submit(Task(id="c", queue="q"))
    await runs.cancel("c", is_exact=True)
    await runs.cancel("c", is_exact=True, dismiss=True)
    with pytest.raises(KvError, match="id or unique key of the child"):
        await runs.child(run("c"))


async def test_a_child_gets_a_qualified_id_only_from_a_worker_that_reads_it(runs):
    runs.user = "root"
    await runs.submit(Task(id="c", queue="other"))
    request = runs.checkpoint("start", entry={"kind": Kind.CHILD}, tasks=[run("c")])
    with pytest.raises(KvError, match="id or unique key of the child"):
        await runs.must(request)
    request.complete.checkpoint.reads_child_id = True
    await runs.must(request)
    assert runs.journal()[-1].data.decode() == qualified("q", "c")


@pytest.mark.parametrize(
    "holders", [["other", "readable"], ["readable", "other"], ["other", *"abcdefghij", "readable"]]
)
async def test_an_expired_id_never_selects_the_users_task_in_another_queue(runs, holders):
    """The queues take the plain id in turn, while the owner's second queue comes to have it in qualified form."""
    runs.user = "root"
    for queue in holders:
        await runs.submit(Task(id="x", queue=queue))
        await runs.submit(Task(id="x", queue="writable" if queue == "other" else "elsewhere"))
        await runs.cancel("x", is_exact=True)
        await runs.cancel("x", is_exact=True, dismiss=True)
    runs.user = "owner"
    with pytest.raises(KvError, match="no such task"):
        await runs.cancel("x")


async def set_nightly(runs, user, queue, **fields):
    runs.user = user
    schedule = {"name": "nightly", "every_ms": 1000, "task": {"queue": queue}, **fields}
    response = TaskSetScheduleResponse.FromString(await runs.must(TaskCommand(set_schedule={"schedule": schedule})))
    return response.moved_from, sorted([one.task.queue for one in list_schedules(runs.store, "", 9)])


async def test_root_takes_no_schedule_away_from_its_team(runs):
    await set_nightly(runs, "owner", "writable")
    assert await set_nightly(runs, "owner", "q") == ("writable", ["q"])
    await set_nightly(runs, "root", "q", paused=True)
    assert await set_nightly(runs, "root", "other") == ("", ["other", "q"])
    assert await set_nightly(runs, "root", "third") == ("other", ["q", "third"])


@pytest.mark.parametrize("stores_ids", [False, True])
async def test_the_stored_id_of_a_skipped_task_is_redirected_for_as_long_as_its_twin_exists(runs, stores_ids):
    runs.user, skipped = "owner", new_id()
    await runs.submit(Task(id="first", queue="writable", unique_key="k"))
    await runs.step("a", tasks=[Task(id=skipped, queue="writable", unique_key="k")], stores_ids=stores_ids)
    await runs.wait(2 * redirects.CHECK_SECONDS)
    assert redirects.follow(TaskRows(runs.store), skipped) == ("first" if stores_ids else skipped)
    assert_counters_match(runs.store)
    runs.user = "stranger"
    with pytest.raises(KvError):
        await runs.cancel(skipped)
    runs.user = "owner"
    await runs.cancel("first")
    await runs.cancel("first", dismiss=True)
    await runs.submit(Task(id="first", queue="writable"))  # another task takes the id
    assert redirects.follow(TaskRows(runs.store), skipped) == skipped
    await runs.wait(2 * redirects.CHECK_SECONDS)
    assert redirects.REDIRECTS not in runs.row_kinds()
