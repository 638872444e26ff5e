"""Tests how the Python client and kvctl find and delete tasks. kvctl runs inside the test process."""

import asyncio
import sys
import time
import warnings
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import typer

from kvstore.client import Client, SyncClient
from kvstore.client.durations import InvalidOption
from kvstore.client.errors import NotFound, PermissionDenied, PreconditionFailed, Unimplemented
from kvstore.client.tasks import TaskInfo, deleting
from kvstore.errors import Reason, reason_of
from kvstore.kvctl.commands.task.output import call
from kvstore.pb.rpc_pb2 import DeleteRangeRequest
from kvstore.pb.tasks_pb2 import Task, TaskStatus
from kvstore.queues.services.tasks.lists import Lists
from kvstore.queues.services.tasks.service import PRUNED
from kvstore.tasks import App, NonRetryable, TaskFailed
from kvstore.tasks import workflows as wf
from tests.kvstore.kvctl import in_process
from tests.kvstore.kvctl.in_process import Kvctl
from tests.kvstore.kvctl.workflow_family import SECONDS, ids, run_family
from tests.kvstore.tasks.workers import working
from tests.support.waiting import until

pytestmark = pytest.mark.slow

app = in_process.app  # a fixture
kvctl = in_process.kvctl  # a fixture


async def cancelled(client: Client, *names: str) -> None:
    for name in names:
        await client.tasks.submit([Task(id=name, name=f"f{name}")])
        await client.tasks.cancel(name)


async def test_tasks_are_found_by_each_filter_and_shown_to_people_and_scripts(
    app: App, kvctl: Kvctl, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = app.client
    await run_family(app)
    await kvctl("task", "submit", "later", "--id=z", "--delay=1h", "--header=tenant=a=\x1b")
    later = await client.tasks.get("z")
    assert (later.headers, later.duration, hash(later) != 0) == ({"tenant": "a=\x1b"}, None, True)
    assert await ids(client) == ["leaf", "middle", "top", "waiter", "z"]
    assert await ids(client, newest_first=True, limit=3) == ["z", "leaf", "middle"]
    assert await ids(client, state="completed", only_workflows=True) == ["middle", "top"]
    assert await ids(client, state="suspended") == ["waiter"]
    assert await ids(client, parent="top", name="middle") == ["middle"]
    assert await ids(client, since=later.submitted_ms / 1000) == ["z"]
    assert await ids(client, until=0) == []
    with SyncClient(app.endpoints) as blocking:
        (top,) = await asyncio.to_thread(list, blocking.tasks.find_all(text="1042", until=time.time() + 60))
    assert top.duration == (top.time_ms - top.started_ms) / 1000

    assert (await kvctl("task", "list")).out.startswith("leaf\tdone\tdefault\tleaf\t1\t")
    assert (await kvctl("task", "list", "--order=newest")).out.startswith("z\tdelayed\t")
    assert "Header: tenant=a=\\x1b\n" in (await kvctl("task", "show", "z")).out
    for wrong in ("--since=1234", "--until=soon", "--order=id"):
        assert (await kvctl("task", "list", "--workflows", wrong)).code == 2

    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "200")
    _, middle, waiter, order = (await kvctl("task", "list", "--workflows", "--since=1h ago")).out.splitlines()
    assert middle.split()[:3] == ["middle", "middle('')", "completed"]
    assert (waiter.split()[2], waiter.endswith(" so far  waits for signal go")) == ("suspended", True)
    assert " order(1042, text='') " in order
    facts, _, children = (await kvctl("task", "show", "top")).out.partition("Children:\n")
    assert "State: completed\n" in facts
    assert [line.split()[0] for line in children.splitlines()[:6]] == [
        "ID",
        "middle",
        "waiter",
        "Timeline:",
        "ENTRY",
        "1",
    ]
    assert " DEAD-LETTERED " in (await kvctl("task", "queue")).out


async def test_run_is_deleted_with_its_finished_descendants_and_erased_from_the_files(
    app: App, kvctl: Kvctl, tmp_path: Path
) -> None:
    secret = "qzxjvkwyphgb"

    def traces() -> set[str]:
        """Return which of the argument, the journal's entry and the result are in the member's files."""
        data = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
        return {text for text in (secret, secret.title(), secret.upper()) if text.encode() in data}

    await run_family(app, secret)
    kept = [f"django/tasks/other/{1:016x}", "django/tasks/top/config"]
    for key in [*kept, f"django/tasks/top/{1:016x}", f"django/tasks/top/{2:016x}", f"django/tasks/waiter/{3:016x}"]:
        revision = (await app.client.put(key, "kept" if key in kept else secret)).header.revision
    await app.client.delete("django/", prefix=True)  # as the Django backend does when a task succeeds
    with pytest.raises(PreconditionFailed, match="it is suspended"):
        await app.client.tasks.delete("waiter")
    assert (await kvctl("task", "delete", "top", "--dry-run")).out == "leaf\nmiddle\n"
    assert len(traces()) == 3
    done = await kvctl("task", "delete", "waiter", "--erase", "--yes")
    assert (done.code, done.out, "nothing was erased" in done.err) == (1, "0\n", True)
    done = await kvctl("task", "delete", "top", "middle", "--yes")
    assert (done.code, await ids(app.client)) == (1, ["top", "waiter"])
    assert "refused: waiter: it is suspended\nrefused: top: its child waiter stays\n" in done.err
    await app.client.tasks.cancel("waiter", force=True)
    assert (await app.client.tasks.delete_all(only_workflows=True, dry_run=True)).ids == ("waiter", "top")
    with patch.object(Client, "history", autospec=True, side_effect=Client.history) as history:
        done = await kvctl("task", "delete", "top", "--erase", "--yes")
    assert history.call_count == 1
    assert "\n2\nNo file of any member holds the deleted tasks" in f"\n{done.out}"
    assert (done.code, await ids(app.client), traces()) == (0, [], set())
    past = await app.client.get("django/", prefix=True, revision=revision)
    assert ([kv.key.decode() for kv in past.kvs if kv.value], "other Django tasks" in done.err) == (kept, True)
    with pytest.raises(NotFound):
        await app.handle("top").delete()


@pytest.mark.parametrize("error", [asyncio.CancelledError(), PermissionDenied("no longer root")])
@pytest.mark.parametrize(
    ("django_ids", "calls", "remaining"),
    [
        ("abc", 1, ["kvstore/tasks/", "django/tasks/ --prefix"]),
        ("abc", 3, ["django/tasks/b/ --prefix", "django/tasks/c/ --prefix"]),
        ("", 2, ["kvstore/tasks/"]),
    ],
)
async def test_unfinished_erasure_prints_the_commands_that_finish_it(
    app: App, kvctl: Kvctl, error: BaseException, django_ids: str, calls: int, remaining: list[str]
) -> None:
    async def erase(*args: Any, **options: Any) -> Any:
        if patched.call_count > calls:
            raise error
        return await original(*args, **options)

    original = Client.erase_history
    await cancelled(app.client, *"abcd")
    for id_ in django_ids:
        await app.client.put(f"django/tasks/{id_}/{1:016x}", "secret")
    await app.client.delete("django/", prefix=True)
    with patch.object(Client, "erase_history", autospec=True, side_effect=erase) as patched:
        done = await kvctl("task", "delete", "--all", "--erase", "--yes")
    commands = [line.partition("#")[0].split() for line in done.err.splitlines() if line.startswith("  kvctl")]
    assert (bool(done.code), [" ".join(words[3:-1]) for words in commands]) == (True, remaining)
    for words in commands:
        assert (await kvctl(*words[1:])).code == 0
    assert not [one async for one in app.client.history("django/", prefix=True) if one.event.kv.value]


async def test_deletion_by_filter_is_explicit_and_takes_only_what_was_confirmed(
    app: App, kvctl: Kvctl, monkeypatch: pytest.MonkeyPatch
) -> None:
    tasks = app.client.tasks
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(deleting, "CONCURRENCY", 2)
    await cancelled(app.client, "a", "b", "c", "d")
    for filters in ({}, {"only_workflows": 0}, {"queue": "", "state": "cancelled"}, {"state": "unknown"}):
        with pytest.raises(InvalidOption):
            await tasks.delete_all(**filters)
    for words in (["--yes"], ["--all"], ["a", "--name=fa", "--yes"], ["--queue=", "--state=cancelled", "--yes"]):
        assert (await kvctl("task", "delete", *words)).code == 2
    done = await kvctl("task", "delete", "--yes", "--queue=other", "--queue=default")
    assert (done.code, "--queue can be given only once" in done.err) == (2, True)
    listed = await kvctl("task", "list", "--queue=other", "--queue=default", "--state=done", "--state=cancelled")
    assert len(listed.out.splitlines()) == 4
    assert (await tasks.delete_all(name="fa")).ids == ("a",)

    def confirm(*_: object, **__: object) -> None:
        asyncio.run_coroutine_threadsafe(cancelled(app.client, "late"), loop).result(SECONDS)

    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    monkeypatch.setattr(typer, "confirm", confirm)
    done = await kvctl("task", "delete", "--all", "-w", "json")
    assert (done.code, done.documents, await ids(app.client)) == (1, [{"deleted": 3, "refused": 1}], ["late"])


async def test_finished_before_spares_an_old_task_that_has_just_finished(app: App, kvctl: Kvctl) -> None:
    tasks = app.client.tasks
    await tasks.submit([Task(id="long", name="f"), Task(id="unfinished", name="f")])
    await cancelled(app.client, "short")
    bound = ((await tasks.get("short")).time_ms + 2) / 1000
    await until(lambda: time.time() > bound + 0.01)
    await tasks.cancel("long")
    done = await tasks.delete_all(finished_before=bound)
    assert (done.ids, done.refused) == (("short",), 0)
    assert (await kvctl("task", "delete", "--finished-before=1h ago", "--yes")).out == "0\n"


async def test_cleanup_spares_a_child_that_is_recent_or_dead_lettered(app: App) -> None:
    tasks = app.client.tasks
    mail = app.task(name="mail", queue="mail", retries=0)(lambda: 1 / 0)

    @app.workflow(name="order")
    async def order() -> None:
        await wf.child(mail.using(id="mail"))

    async with working(app, queues=["default"]):
        await (await app.submit(order.using(id="run"))).result(SECONDS)
    bound = ((await tasks.get("run")).time_ms + 2) / 1000
    await until(lambda: time.time() > bound + 0.01)
    async with working(app, queues=["mail"]):
        await until(lambda: ids(app.client, state="failed"))
    for filters in ({"finished_before": bound}, {"until": bound}, {"state": "completed"}):
        done = await tasks.delete_all(**filters)
        assert (done.ids, sorted(done.reasons)) == ((), ["mail", "run"])
    assert (await tasks.delete_all(until=bound, finished_before=time.time() + 1)).ids == ("mail", "run")


async def test_cleanup_takes_dead_letters_of_a_subscription_only_by_its_queue(app: App) -> None:
    client = app.client
    queue = "kvstore/subscription/mail"
    async with client.consume("mail", topic="orders") as messages:
        await client.publish("orders", "1")
        message = await anext(aiter(messages))
        await messages.failed(message, "no", final=True)
    with pytest.warns(UserWarning, match=f"by their queue: {queue}"):
        assert (await client.tasks.delete_all(finished_before=time.time() + 1)).ids == ()
    with pytest.raises(InvalidOption, match="only the dead letters"):
        await client.tasks.find(queue, newest_first=True)
    with warnings.catch_warnings(action="error", category=UserWarning):
        assert (await client.tasks.delete_all(queue=queue)).ids == (message.task,)


async def test_cleanup_finds_the_children_of_an_expired_child_but_not_of_its_namesakes(app: App) -> None:
    tasks = app.client.tasks
    leaf = app.task(name="leaf")(lambda: None)

    @app.workflow(name="middle")
    async def middle(name: str) -> None:
        await wf.sleep(0.01)
        await (await wf.child(leaf.using(id=f"{name}-leaf"))).result()

    @app.workflow(name="top")
    async def top(name: str) -> None:
        await (await wf.child(middle.using(id="middle"), name)).result()

    async with working(app):
        for name in "abc":
            await (await app.submit(top.using(id=name), name)).result(SECONDS)
            await tasks.dismiss("middle", if_state="done")
    assert (await tasks.delete("b")).ids == ("b-leaf", "b")


@pytest.mark.parametrize("part_tasks", [1, 500])
async def test_cleanup_finds_group_members_with_any_ids(app: App, part_tasks: int) -> None:
    tasks = app.client.tasks
    members = [Task(id="a", name="f"), Task(name="f")]
    await tasks.submit_group(members, Task(id="last", name="f"), part_tasks=part_tasks)
    await cancelled(app.client, "other")
    for id_ in ("last", *[one.id for one in members]):
        await tasks.cancel(id_)
    assert ((await tasks.delete("last")).deleted, await ids(app.client)) == (3, ["other"])


async def test_text_finds_the_arguments_with_which_a_run_has_continued(app: App) -> None:
    @app.workflow(name="loop")
    async def loop(word: str) -> None:
        if word == "first":
            wf.continue_as_new("second")

    async with working(app):
        await (await app.submit(loop.using(id="run"), "first")).result(SECONDS)
    assert [await ids(app.client, text=text) for text in ("first", "second", "third")] == [["run"], ["run"], []]


async def test_dismiss_leaves_a_completed_task_unless_if_state_names_it(app: App, kvctl: Kvctl) -> None:
    charge = app.task(name="charge")(lambda: None)
    async with working(app):
        handle = await app.submit(charge.using(id="order"))
        await handle.result(SECONDS)
    with pytest.raises(PreconditionFailed):
        await handle.dismiss()
    with pytest.raises(PreconditionFailed):
        await app.client.tasks.dismiss("order")
    assert "can be dismissed" in (await kvctl("task", "dismiss", "order")).err
    assert await ids(app.client) == ["order"]

    await app.client.tasks.dismiss("order", if_state="done")
    assert await ids(app.client) == []


@pytest.mark.parametrize("stays", [False, True])
async def test_dismiss_all_keeps_only_the_tasks_that_a_final_task_needed(app: App, kvctl: Kvctl, stays: bool) -> None:
    bad = app.task(name="bad", retries=0)(lambda: 1 / 0)
    last = app.task(name="last", queue="last")(lambda *_: None)
    await app.submit_group([bad.task()], last.using(id="last", allow_failures=not stays))
    async with working(app, queues=["default", "last"]):
        await app.client.tasks.get("last", wait=True)
    done = await kvctl("task", "dismiss", "--queue=default", "--all")
    assert not done.err
    assert bool(await ids(app.client, queue="default")) == stays


async def test_run_and_its_child_stay_unless_the_user_may_delete_both(app: App) -> None:
    bill = app.task(name="bill", queue="billing")(lambda: None)

    @app.workflow(name="order")
    async def order() -> None:
        await (await wf.child(bill.using(id="bill"))).result()

    async with working(app, queues=["default", "billing"]):
        await (await app.submit(order.using(id="run"))).result(SECONDS)
    grants: dict[str, Any] = {
        "root": {},
        "shop": {"default": "readwrite"},
        "clerk": {"default": "read", "billing": "readwrite"},
    }
    auth = app.client.auth
    for user, queues in grants.items():
        await auth.user_add(user, "secret")
        await auth.role_add(user)
        await auth.user_grant_role(user, user)
        for queue, access in queues.items():
            await auth.role_grant_permission(user, access, f"kvstore/tasks/{queue}")
    await auth.enable()
    async with (
        Client(app.endpoints, user="shop", password="secret") as shop,
        Client(app.endpoints, user="clerk", password="secret") as clerk,
    ):
        with pytest.raises(PreconditionFailed, match="its child bill stays"):
            await shop.tasks.delete("run")
        done = await shop.tasks.delete("run", partly=True)
        assert (done.ids, list(done.reasons)) == ((), ["bill", "run"])
        with pytest.raises(PermissionDenied):
            await clerk.tasks.delete("run")
        assert (await clerk.tasks.delete("bill")).ids == ("bill",)
        assert (await shop.tasks.delete("run")).ids == ("run",)


async def test_final_task_is_deleted_with_its_group(app: App) -> None:
    tasks = app.client.tasks
    part = app.task(name="part")(lambda *_: None)
    await app.submit_group([part.task(), part.using(id="chosen").task()], part.using(id="last"))
    await tasks.cancel("chosen")
    await tasks.get("last", wait=True)
    done = await tasks.delete("last", partly=True)
    assert (done.ids, done.reasons["last"]) == ((), "its group member last/000000 stays")
    await tasks.cancel("last/000000")
    for dry_run in (True, False):
        done = await tasks.delete("last", dry_run=dry_run)
        assert (sorted(done.ids), done.refused) == (["chosen", "last", "last/000000"], 0)
    async with working(app):
        await (await app.submit_group([part.task()], part.using(id="last"))).result(SECONDS)
    assert ((await tasks.delete("last")).ids, await ids(app.client)) == (("last/000000", "last"), [])


async def test_task_of_a_group_is_deleted_only_with_its_final_task(app: App) -> None:
    tasks = app.client.tasks
    await tasks.submit_group([Task(id="a", name="f")], Task(id="last", name="f"))
    await tasks.cancel("a")
    await tasks.get("last", wait=True)
    with pytest.raises(PreconditionFailed, match="last, still needs it"):
        await tasks.delete("a")
    for dry_run in (True, False):
        done = await tasks.delete_all(everything=True, dry_run=dry_run)
        assert (done.ids, done.refused) == (("last", "a"), 0)
    assert await ids(app.client) == []


async def test_one_dead_letter_is_discarded_without_a_list(
    app: App, kvctl: Kvctl, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = app.client
    await cancelled(client, "task")
    async with client.consume("mail", topic="orders") as messages:
        for value in ("1", "2"):
            await client.publish("orders", value)
            await messages.failed(await anext(aiter(messages)), "no", final=True)
    first, second = [one.id async for one in client.dead_letters("mail")]
    with monkeypatch.context() as patch:
        patch.delattr(Lists, "tasks")
        done = await kvctl("subscription", "dead-letters", "mail", first, "task", "--discard")
    assert (done.out.split("\t")[0], "task is not a dead letter" in done.err) == (first, True)
    assert await ids(client) == [second, "task"]
    with pytest.raises(PreconditionFailed, match="state has changed"):
        await client.tasks.dismiss("task", if_state="dead-lettered")


async def test_topics_are_listed_in_one_request_unless_the_member_is_old(
    app: App, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = app.client
    requests = []
    read = type(client._calls).read

    def counted(calls: Any, method: Any, request: Any, *rest: Any) -> Any:
        requests.append(request)
        if len(requests) == 2:
            raise Unimplemented("no such method")
        return read(calls, method, request, *rest)

    for topic in ("a", "a.b", "c"):
        await client.publish(topic, "x")
    monkeypatch.setattr(type(client._calls), "read", counted)
    names = await client.topics()
    assert (sorted(names), len(requests)) == (["a", "a.b", "c"], 1)
    assert await client.topics() == names


def test_client_recognises_the_error_for_a_pruned_task() -> None:
    assert reason_of(PRUNED.message) == Reason.RESULT_PRUNED


@pytest.mark.parametrize(
    ("payload", "text"),
    [
        (b"", "f()"),
        (b'[[null],{"a":[1],"django.tasks":{}},{}]', "f(None, a=[1])"),
        (b"[1]", "f [1]"),
        (b"[" * 5000, "f " + "[" * 5000),
    ],
    ids=["empty", "group", "foreign", "deep"],
)
def test_any_payload_is_shown_as_a_call_or_as_text(payload: bytes, text: str) -> None:
    assert call(TaskInfo.of(TaskStatus(task=Task(name="f", payload=payload)))) == text


async def test_deleting_a_task_deletes_only_keys_of_django_attempts_and_only_if_there_are_any(app):
    @app.task(name="shop.send")
    async def send():
        raise NonRetryable("no")

    token = "0123456789abcdef"
    kept = [f"django/tasks/mail/{rest}" for rest in (f"{token}/{token}", "1", "settings")]
    for key in [*kept, f"django/tasks/mail/{token}"]:
        await app.client.put(key, "")
    async with working(app):
        for id_ in ("mail", "other"):
            with pytest.raises(TaskFailed):
                await (await app.submit(send.using(id=id_))).result(timeout=10)
    with patch.object(app.client.tasks._calls, "mutate", wraps=app.client.tasks._calls.mutate) as mutate:
        await app.client.tasks.delete_all(name="shop.send")
    assert [kv.key.decode() for kv in (await app.client.get("django/", prefix=True)).kvs] == kept
    assert sum(isinstance(call.args[1], DeleteRangeRequest) for call in mutate.call_args_list) == 1


async def test_list_warns_of_partial_matches(app: App, kvctl: Kvctl) -> None:
    await app.client.tasks.submit([Task(id="ann@x.com"), Task(id="jo.ann@x.com")])
    assert "in 1 of these tasks" in (await kvctl("task", "list", "--text=ann@x.com")).err
    assert not (await kvctl("task", "list", "--text=jo.ann@x.com")).err
