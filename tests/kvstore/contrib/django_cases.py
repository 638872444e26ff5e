"""The Django backend with a real store and worker. test_django.py runs these tests, with the example's settings."""

import asyncio
import inspect
import json
import logging
import os
import signal
import subprocess
import sys
import threading
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from unittest.mock import patch

import pytest
import structlog
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured, SuspiciousOperation
from django.core.management import CommandError, call_command, load_command_class
from django.db import ConnectionHandler, connections, transaction
from django.test import override_settings
from django.utils import timezone
from structlog.testing import capture_logs

from kvstore.cli.worker import worker
from kvstore.client import SyncClient
from kvstore.contrib.django import KvstoreBackend, records
from kvstore.contrib.django.api import InvalidTask, base, exceptions, signals, task_backends
from kvstore.contrib.django.worker import worker_app
from kvstore.tasks import LateWrite, NonRetryable, Retry, TaskCancelled, TaskFailed, current
from kvstore.tasks.attempt.signals import restoring_stop_signals
from kvstore.tasks.function import make_task
from tests.kvstore.tasks.workers import working
from tests.support.waiting import growing_timeouts, wait_for

seen = []
task_backends["default"].queues.add("default")  # the example has only a queue of its own

PROJECT = """
import django
INSTALLED_APPS = ["django.contrib.contenttypes", "kvstore.contrib.django"]
if django.VERSION < (6, 0):
    INSTALLED_APPS += ["django_tasks"]
TASKS = {"default": {"BACKEND": "kvstore.contrib.django.KvstoreBackend", "OPTIONS": {"hooks": "jobs.register"}}}
"""
JOBS = """
import os
from django.contrib.contenttypes import models  # this needs django.setup()
from kvstore.contrib.django.api import base

hooked = []

def register(app):
    app.around_process(lambda: hooked.append(os.getpid()))

@base.task(takes_context=True)
def second_attempt(context):
    assert context.attempt == 2
    return hooked
"""


@base.task
def note(value=None, **kwargs):
    seen.append(value)
    return value


@base.task(takes_context=True)
def fail_until(context, attempt, kind="ValueError"):
    if context.attempt < attempt:
        raise {"ValueError": ValueError, "Retry": Retry, "NonRetryable": NonRetryable}[kind](f"no {context.attempt}")
    return [context.attempt, len(context.task_result.errors)]


@base.task(takes_context=True)
def read_own_result(context):
    context.task_result.refresh()
    return [context.task_result.status, context.task_result.started_at is not None]


@base.task
def hang():
    wait_for(lambda: current().is_cancelled)


@base.task
def stop_worker():
    os.kill(os.getpid(), signal.SIGTERM)
    return "finished"


@base.task
def query():
    with connections["default"].cursor() as cursor:
        cursor.execute("select 1")
    seen.append(connections["default"])


@base.task
async def query_async():
    await sync_to_async(query.func)()


@base.task
def return_object():
    return object()


@base.task
def return_nan():
    return [float("nan")]


@base.task
async def slow_async():
    try:
        await asyncio.sleep(60)
    finally:
        await sync_to_async(seen.append)(sys.exc_info()[0])


@pytest.fixture
def configure(kvstore):
    """Yield a function that changes the backend's options."""

    def configure(queues=("default", "mail"), **options):
        backend = {"BACKEND": "kvstore.contrib.django.KvstoreBackend", "QUEUES": queues}
        overrides.append(
            override_settings(TASKS={"default": {**backend, "OPTIONS": {"endpoints": kvstore, **options}}})
        )
        overrides[-1].enable()

    overrides = []
    configure()
    yield configure
    for override in reversed(overrides):
        override.disable()


@pytest.fixture(autouse=True)
def store(kvstore, configure):
    seen.clear()
    with SyncClient(kvstore) as client:
        yield client


def work(*results, **options):
    """Run the worker until all due tasks, and the tasks of the given results, have finished."""

    def drained():
        call_command("kvstore_worker", batch=True, verbosity=0, **options)
        for result in results:
            result.refresh()
        return all(result.is_finished for result in results)

    wait_for(drained)


def test_result_reflects_the_state_of_its_task_and_leaves_no_key_behind(store):
    result = note.using(queue_name="mail", priority=-100).enqueue((1, "ü"), args=2, function=3)
    assert note.get_result(result.id) == result
    running = read_own_result.enqueue()
    work(result, running)
    assert (result.return_value, result.kwargs, result.attempts) == ([1, "ü"], {"args": 2, "function": 3}, 1)
    assert result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at
    assert running.return_value == ["RUNNING", True]
    assert not store.get("django/", prefix=True).kvs


def test_worker_honours_priorities_queues_and_run_after():
    for priority in (0, -100, 100, 1):
        note.using(priority=priority).enqueue(priority)
    note.using(queue_name="mail").enqueue("mail")
    note.using(priority=-50, run_after=datetime(1960, 1, 1, tzinfo=UTC)).enqueue("past")
    later = [note.using(run_after=when).enqueue() for when in (timedelta(hours=1), timezone.now() + timedelta(hours=1))]
    work(queues="default", concurrency=1)
    assert seen == [100, 1, 0, "past", -100]
    assert [note.get_result(result.id) for result in later] == later


def test_run_after_beyond_2069_is_rejected():
    note.using(run_after=datetime(2069, 11, 30, tzinfo=UTC)).enqueue()
    with pytest.raises(ValueError, match="run_after must be before December 2069, not 9999-01-01"):
        note.using(run_after=datetime(9999, 1, 1, tzinfo=UTC)).enqueue()


def test_times_are_naive_without_use_tz():
    with override_settings(USE_TZ=False, TIME_ZONE="Asia/Tokyo"):
        before = datetime.now()
        result = note.using(run_after=before + timedelta(milliseconds=30)).enqueue()
        work(result)
        assert before <= result.enqueued_at <= result.finished_at < before + timedelta(minutes=10)


def test_failed_task_is_retried_only_if_configured_or_it_raises_retry(configure, store):
    configure(backoff=0.001)
    once = fail_until.enqueue(2)
    asked = fail_until.enqueue(2, "Retry")
    configure(backoff=0.001, retries=2)
    enough = fail_until.enqueue(3)
    too_few = fail_until.enqueue(4)
    final = fail_until.enqueue(2, "NonRetryable")
    work(once, asked, enough, too_few, final)
    assert [(one.status, one.attempts) for one in (once, too_few, final)] == [
        ("FAILED", 1),
        ("FAILED", 3),
        ("FAILED", 1),
    ]
    assert (asked.return_value, enough.return_value) == ([2, 1], [3, 2])
    assert [error.traceback.splitlines()[-1] for error in too_few.errors] == [f"ValueError: no {n}" for n in (1, 2, 3)]
    assert [error.exception_class for error in enough.errors] == [ValueError, ValueError]
    assert enough.started_at < enough.last_attempted_at
    store.tasks.retry(once.id)  # a failed task is a dead letter, and keeps its history
    work(once)
    assert once.return_value == [2, 1]


def test_signals_are_sent_and_a_broken_receiver_does_not_fail_the_task(configure, request):
    def receive(signal, sender, task_result, **kwargs):
        assert sender is KvstoreBackend
        seen.append((task_result.status, sys.exc_info()[0]))
        if signal is not signals.task_enqueued:
            raise RuntimeError("broken")

    for one in (signals.task_enqueued, signals.task_started, signals.task_finished):
        one.connect(receive)
        request.addfinalizer(partial(one.disconnect, receive))
    configure(backoff=0.001, retries=1)
    work(failed := fail_until.enqueue(9))
    work(done := asyncio.run(fail_until.aenqueue(1)))
    assert (failed.errors[-1].exception_class, done.status) == (ValueError, "SUCCESSFUL")
    assert [status for status, _ in seen] == ["READY", "RUNNING", "RUNNING", "FAILED", "READY", "RUNNING", "SUCCESSFUL"]
    assert seen[3][1] is ValueError


def test_unfit_arguments_go_to_the_other_workers_before_they_fail(store):
    old, new = [worker_app(task_backends["default"]) for _ in range(2)]
    with patch.object(records, "find_task", return_value=read_own_result):  # it takes only the context
        assert note.module_path in old.functions

    async def finished(*args):
        result = await note.aenqueue(*args)
        with suppress(TaskFailed):
            await new.handle(result.id).result()
        return await note.aget_result(result.id)

    async def deploy():
        async with old, new, working(old, queues=["default"]), working(new, queues=["default"]):
            await asyncio.to_thread(wait_for, lambda: [queue.workers for queue in store.tasks.queues()] == [2])
            return [await finished(1), await finished(2), await finished(3, 4)]

    results = asyncio.run(deploy())
    assert [(result.status, result.attempts) for result in results] == [("SUCCESSFUL", 1)] * 2 + [("FAILED", 1)]
    assert [error.exception_class for error in results[-1].errors] == [TypeError]


def test_timeout_and_cancellation_are_reported_as_task_errors(configure, store):
    configure(run_timeout=0.05, retries=0)
    late = hang.enqueue()
    cancelled = note.enqueue()
    store.tasks.cancel(cancelled.id)
    work(late, cancelled)
    assert [error.exception_class for error in late.errors + cancelled.errors] == [TaskFailed, TaskCancelled]
    assert (late.status, cancelled.status, cancelled.started_at, seen) == ("FAILED", "FAILED", None, [])


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_task_finished_is_sent_after_a_timeout_or_a_cancellation(configure, store, request, is_cancelled):
    def receive(signal, task_result, **kwargs):
        if signal is signals.task_finished:
            seen.append(task_result.errors[-1].exception_class)
        elif is_cancelled:
            store.tasks.cancel(task_result.id)

    for one in (signals.task_started, signals.task_finished):
        one.connect(receive)
        request.addfinalizer(partial(one.disconnect, receive))
    configure(run_timeout=60 if is_cancelled else 0.05, retries=0)
    work(hang.enqueue())
    wait_for(lambda: seen)
    assert seen == [TaskCancelled if is_cancelled else TaskFailed]


def test_deleting_a_task_deletes_its_errors_or_warns(configure, store):
    work(deleted := fail_until.enqueue(9), kept := fail_until.enqueue(9))
    store.tasks.delete_all(state="failed", among=[deleted.id])
    assert [kv.key.decode().split("/")[2] for kv in store.get("django/", prefix=True).kvs] == [kept.id]
    configure(prefix="own/")
    work(other := fail_until.enqueue(9))
    with pytest.warns(UserWarning, match="of its own"):
        store.tasks.delete(other.id)


def test_check_refuses_aliases_that_share_queues_but_not_their_prefix():
    default = settings.TASKS["default"]
    other = default | {"OPTIONS": default["OPTIONS"] | {"prefix": "other/"}}
    for queues, expected in ((["mail"], {"kvstore.E004"}), (["own"], set())):
        with override_settings(TASKS={"default": default, "other": other | {"QUEUES": queues}}):
            assert {one.id for one in checks.run_checks()} == expected


def test_database_connections_are_closed_after_each_task(tmp_path, monkeypatch):
    monkeypatch.setitem(settings.DATABASES["default"], "ENGINE", "django.db.backends.sqlite3")
    monkeypatch.setitem(settings.DATABASES["default"], "NAME", tmp_path / "db")
    work(query.enqueue(), query_async.enqueue())
    assert [one.connection for one in seen] == [None, None]


def test_worker_runs_only_declared_tasks_and_leaves_unknown_ones_queued(store, tmp_path):
    calls = [("os.mkdir", [str(tmp_path / "made")]), ("shop.tasks.newer", []), (note.module_path, ["from kvctl"])]
    plain, unknown, known = store.tasks.submit([make_task(name, args, {}, {}) for name, args in calls]).ids
    work()
    assert not (tmp_path / "made").exists()
    assert "no task named" in store.tasks.get(unknown).error
    assert store.tasks.get(unknown).state in ("waiting", "delayed")
    assert note.get_result(known).return_value == "from kvctl"
    with pytest.raises(SuspiciousOperation):
        task_backends["default"].get_result(plain)


@pytest.mark.parametrize(
    ("own", "status", "lacking"),
    [({}, "FAILED", ["retries, backoff"]), ({"retries": 1, "backoff": 0}, "SUCCESSFUL", [])],
)
def test_task_that_django_did_not_enqueue_has_its_own_options(store, configure, own, status, lacking):
    configure(retries=1, backoff=0)
    [id_] = store.tasks.submit([make_task(fail_until.module_path, [2], {}, own)]).ids
    with capture_logs() as lines:
        work(result := fail_until.get_result(id_), note.enqueue())
    assert (result.status, [line["options"] for line in lines if "OPTIONS" in line["event"]]) == (status, lacking)


@pytest.mark.parametrize("name", ["report", "billing.report", "os.mkdir", ".report"])
def test_get_result_does_not_find_a_task_that_django_did_not_enqueue(store, name):
    [id_] = store.tasks.submit([make_task(name, [], {}, {"queue": "other"})]).ids
    with pytest.raises(exceptions.TaskResultDoesNotExist):
        task_backends["default"].get_result(id_)


def test_get_result_raises_import_error_if_a_django_task_cannot_be_imported(store):
    task = make_task("shop.tasks.gone", [], {"django.tasks": {"backend": "default"}}, {"queue": "other"})
    with pytest.raises(ImportError) as raised:
        task_backends["default"].get_result(store.tasks.submit([task]).ids[0])
    assert not isinstance(raised.value, exceptions.TaskResultDoesNotExist)


def test_task_that_cannot_be_stored_raises_invalid_task(store):
    with pytest.raises(InvalidTask, match="run_after"):
        note.using(run_after=datetime(9999, 1, 1, tzinfo=UTC)).enqueue("late")
    with pytest.raises(InvalidTask):
        note.enqueue("x" * 1_700_000)


@pytest.mark.parametrize("id_", ["", "123", "x" * 5000, "\udc80"], ids=["empty", "short", "long", "surrogate"])
def test_unknown_id_raises_task_result_does_not_exist(id_):
    with pytest.raises(exceptions.TaskResultDoesNotExist):
        note.get_result(id_)


def test_sigterm_lets_the_running_task_finish():
    result = stop_worker.enqueue()
    before = signal.getsignal(signal.SIGTERM)
    call_command("kvstore_worker", verbosity=0)
    assert stop_worker.get_result(result.id).return_value == "finished"
    assert signal.getsignal(signal.SIGTERM) == before


@base.task
def leak_attempt():
    seen.append(current())


def test_late_write_raises_and_only_the_defaults_of_0_7_are_accepted(configure):
    configure(defaults="0.7")
    work(leak_attempt.enqueue())
    with pytest.raises(LateWrite):
        seen.pop().put("late", "1")
    configure(defaults="0.6")
    assert [(error.id, "remove defaults=" in error.msg) for error in checks.run_checks()] == [("kvstore.E002", True)]


def test_errors_name_the_invalid_setting_or_flag(configure):
    assert checks.run_checks() == []
    for flags, text in [({"queues": "male"}, "'male'"), ({"backend": "x"}, "'x'"), ({"concurrency": 0}, "--concur")]:
        with pytest.raises(CommandError, match=text):
            work(**flags)
    for options, text in [({"retires": 1}, "retires"), ({"keep": "long"}, "keep"), ({"endpoints": "db1"}, "host:port")]:
        configure(**options)
        assert [(one.id, text in one.msg) for one in checks.run_checks()] == [("kvstore.E002", True)]
        with pytest.raises(ImproperlyConfigured, match=text):
            note.enqueue()
    configure(queues=["x" * 200])
    with override_settings(INSTALLED_APPS=[]):
        assert [one.id for one in task_backends["default"].check()] == ["kvstore.E001", "kvstore.E003"]


def register_hooks(app):
    app.on_outcome(lambda outcome: seen.append(outcome.kind))


def test_hooks_option_registers_an_outcome_hook(configure):
    configure(hooks=f"{__name__}.register_hooks")
    work(note.enqueue(1))
    assert seen == [1, "completed"]
    configure(hooks="missing.function")
    with pytest.raises(CommandError, match=r"hooks.*No module named"):
        work()


def test_dropped_traceback_leaves_a_note():
    runs = records.shortened([records.Run("worker", 0, "ValueError", "text")] * 21)
    assert [run.traceback for run in runs] == ["(traceback not kept)", *["text"] * 20]


@pytest.fixture
def databases(monkeypatch):
    """Provide the databases `default` and `other`."""
    sqlite = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    handler = ConnectionHandler({"default": dict(sqlite), "other": dict(sqlite)})
    monkeypatch.setattr(transaction, "connections", handler)
    monkeypatch.setattr("kvstore.contrib.django.transactions.connections", handler)


def stored(store):
    return {task.id for task in store.tasks.find_all()}


@pytest.mark.parametrize("enqueue", [note.enqueue, async_to_sync(note.aenqueue)], ids=["sync", "async"])
def test_enqueue_on_commit_waits_for_every_open_transaction(configure, store, databases, request, enqueue):
    def receive(task_result, **kwargs):
        seen.append(task_result.id)

    signals.task_enqueued.connect(receive)
    request.addfinalizer(partial(signals.task_enqueued.disconnect, receive))
    configure(enqueue_on_commit=False)
    with transaction.atomic():
        without_option = enqueue()
        assert stored(store) == {without_option.id}
    configure()
    outside = enqueue()
    with transaction.atomic():
        with transaction.atomic("other"):
            deferred = enqueue()
        for alias in ("default", "other"):
            with transaction.atomic(alias):
                enqueue()
                transaction.set_rollback(True, alias)
        assert stored(store) == set(seen) == {without_option.id, outside.id}
    assert stored(store) == set(seen) == {without_option.id, outside.id, deferred.id}
    assert note.get_result(deferred.id) == deferred


def test_result_that_is_not_json_is_not_retried(configure):
    configure(retries=2, backoff=0)
    work(result := return_object.enqueue())
    assert [error.exception_class for error in result.errors] == [TypeError]


def test_signal_and_store_agree_on_a_result_with_nan(configure, request):
    def receive(task_result, **_):
        seen.append(task_result.status)

    configure(retries=2, backoff=0)
    signals.task_finished.connect(receive)
    request.addfinalizer(partial(signals.task_finished.disconnect, receive))
    work(result := return_nan.enqueue())
    assert (seen, result.status, result.attempts) == (["FAILED"], "FAILED", 1)


def test_nan_in_arguments_is_refused():
    for enqueue in (partial(note.enqueue, float("nan")), partial(note.enqueue, value=[float("inf")])):
        with pytest.raises(InvalidTask, match="JSON"):
            enqueue()


def test_time_limit_cancels_a_coroutine(configure, monkeypatch):
    monkeypatch.setattr("kvstore.tasks.worker.runner.CANCEL_SECONDS", 0)
    for seconds in growing_timeouts():
        configure(run_timeout=seconds, retries=0)
        work(slow_async.enqueue())
        wait_for(lambda: not any(thread.name.startswith("task_") for thread in threading.enumerate()))
        if seen:
            break
    assert seen == [asyncio.CancelledError]


def test_worker_stores_the_declared_schedules_and_deletes_former_ones(configure, store):
    hourly = {"task": note.module_path, "args": ["tick"], "every": 3600}
    configure(name="shop", retries=5, schedules={"hourly": hourly})
    work(sync_schedules=False)
    assert not store.tasks.schedules()
    work()
    [schedule] = store.tasks.schedules()
    work()
    assert list(store.tasks.schedules()) == [schedule]
    configure(name="shop", schedules={"often": hourly | {"every": 1}})
    wait_for(lambda: work() or seen)
    assert seen[0] == "tick"
    assert [schedule.name for schedule in store.tasks.schedules()] == ["often"]


def test_check_names_a_mistake_in_a_schedule(configure):
    valid = {"task": note.module_path, "every": 60}
    for change, text in [
        ({"task": "shop.tasks.gone"}, "gone"),
        ({"task": None}, "'task' must be"),
        ({"args": "text"}, "'args' must be"),
        ({"cron": "* * * * *"}, "either"),
        ({"zone": "UTC"}, "no option zone"),
    ]:
        configure(name="shop", schedules={"broken": valid | change})
        [error] = checks.run_checks()
        assert "['broken']" in error.msg
        assert text in error.msg
    configure(schedules={"ownerless": valid})
    assert "'name'" in checks.run_checks()[0].msg


@pytest.mark.parametrize("verbosity", [0, 1])
def test_verbosity_sends_task_lines_to_stdout_or_to_logging(capsys, caplog, request, verbosity):
    request.addfinalizer(partial(structlog.configure, **structlog.get_config()))
    structlog.reset_defaults()
    caplog.set_level(logging.INFO, "kvstore")
    note.enqueue()
    call_command("kvstore_worker", batch=True, verbosity=verbosity)
    assert ("task succeeded" in capsys.readouterr().out) == (verbosity == 1)
    assert ("task succeeded" in caplog.text) == (verbosity == 0)


@pytest.mark.parametrize(("name", "value"), [("reload", True), ("prefetch", -1), ("prefetch", 1001)])
def test_command_refuses_an_unusable_option(name, value):
    with pytest.raises(CommandError, match=f"--{name}"):
        call_command("kvstore_worker", batch=True, **{name: value})


def test_command_accepts_signal_handlers_that_python_has_not_installed(monkeypatch):
    with restoring_stop_signals():
        monkeypatch.setattr(signal, "getsignal", lambda _: None)
        work()


def test_error_after_the_commit_names_its_task_and_logs_all_that_are_unsent(store, databases):
    results = []

    def view():
        results.append(note.enqueue("sent"))
        results.append(note.enqueue("x" * 3_000_000))
        with transaction.atomic():
            note.enqueue("rolled back")
            transaction.set_rollback(True)
        with transaction.atomic("other"):
            note.enqueue("rolled back")
            transaction.set_rollback(True, "other")
        results.append(note.enqueue("skipped"))

    with capture_logs() as lines, pytest.raises(InvalidTask) as raised, transaction.atomic():
        view()
    sent, failed, skipped = results
    raised.match(f"{note.module_path} with the id {failed.id}")
    assert stored(store) == {sent.id}
    assert [line["task"] for line in lines if line["log_level"] == "error"] == [failed.id, skipped.id]
    assert "xxx" not in str(lines)
    assert "skipped" not in str(lines)


@pytest.mark.parametrize("enqueue", [note.enqueue, async_to_sync(note.aenqueue)], ids=["sync", "async"])
def test_enqueue_is_refused_in_a_manual_transaction(store, databases, enqueue):
    transaction.set_autocommit(False, "other")
    with pytest.raises(transaction.TransactionManagementError, match="atomic"):
        enqueue()
    for alias in ("default", "other"):
        with transaction.atomic(alias), pytest.raises(transaction.TransactionManagementError, match="'other'"):
            enqueue()
    assert stored(store) == set()


def test_result_says_that_its_task_waits_for_the_commit(store, databases):
    with transaction.atomic():
        result = note.enqueue()
        for refresh in (result.refresh, async_to_sync(result.arefresh)):
            with pytest.raises(exceptions.TaskResultDoesNotExist, match=f"{result.id} is not sent until"):
                refresh()
        with pytest.raises(exceptions.TaskResultDoesNotExist, match=r"^unknown$"):
            note.get_result("unknown")
    result.refresh()
    assert result.status == "READY"


def test_task_is_sent_after_a_robust_callback_has_failed(store, databases):
    with transaction.atomic():
        transaction.on_commit(lambda: 1 / 0, robust=True)
        result = note.enqueue()
    assert stored(store) == {result.id}


@base.task
def double(number: int):
    return number * 2


def test_data_that_would_arrive_changed_is_refused(store):
    for enqueue in (partial(note.enqueue, {1: 2}), partial(double.enqueue, "21")):
        with pytest.raises(InvalidTask, match="text"):
            enqueue()
    [id_] = store.tasks.submit([make_task(double.module_path, ["21"], {}, {})]).ids
    work()
    assert store.tasks.get(id_).state == "failed"


def test_transient_error_of_a_lazy_result_is_retried(configure):
    configure(retries=1, backoff=0)
    with patch("kvstore.contrib.django.running.normalize_json", side_effect=[ConnectionError, "read"]):
        work(result := note.enqueue())
    assert result.return_value == "read"


def test_command_has_the_flags_of_kvstore_worker_except_those_that_are_settings():
    parser = load_command_class("kvstore.contrib.django", "kvstore_worker").create_parser("", "")
    flags = vars(parser.parse_args(["--grace=2m"]))
    assert inspect.signature(worker).parameters.keys() - flags.keys() == {"app", "endpoints", "log_level"}
    assert flags["grace"] == 120


def test_isolated_task_has_django_its_hooks_and_its_options_in_a_child(kvstore, store, tmp_path):
    (tmp_path / "project.py").write_text(PROJECT)
    (tmp_path / "jobs.py").write_text(JOBS)
    [id_] = store.tasks.submit([make_task("jobs.second_attempt", [], {}, {"retries": 1, "backoff": 0})]).ids
    command = [sys.executable, "-m", "django", "kvstore_worker", "--settings=project", "--isolated", "--until-empty"]
    process = subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"KVSTORE_ENDPOINTS": kvstore})
    try:
        assert process.wait(60) == 0
    finally:
        process.kill()
    [child] = json.loads(store.tasks.get(id_).result)["value"]
    assert child != process.pid
