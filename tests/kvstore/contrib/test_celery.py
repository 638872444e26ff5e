"""Tests the broker and the result backend for Celery against real members. tests/compat/celery has the long runs."""

import asyncio
import os
import pickle
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from threading import Event, current_thread
from unittest.mock import AsyncMock, Mock

import pytest
from celery import VERSION, chord, exceptions, group
from celery.app.task import Context
from celery.app.trace import build_tracer
from celery.signals import worker_shutdown
from celery.worker import control
from celery.worker.request import Request
from celery.worker.state import revoked
from kombu import Exchange, Queue
from kombu.common import Broadcast
from kombu.exceptions import OperationalError

from kvstore.client import Client, SyncClient
from kvstore.client.errors import (
    DeadlineExceeded,
    IdempotencyKeyExpired,
    NoSpace,
    Overloaded,
    PermissionDenied,
    QuotaExceeded,
    RequestTooLarge,
)
from kvstore.client.tasks import TaskCalls
from kvstore.client.watch_hub import WatchHub
from kvstore.contrib.celery import clients, outbox, outcomes, results
from kvstore.contrib.celery.exchanges import Binding
from kvstore.contrib.celery.worker import Worker
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks.processes.keeper import Keeper
from tests.compat.celery.app import ROOT, Program, make_app
from tests.support.cluster import Cluster
from tests.support.ports import free_ports
from tests.support.waiting import WAIT_SECONDS, wait_for

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _own_clients(monkeypatch):
    """Close the process's clients after each test, because the next store may have the same address."""
    made = []
    make = clients.Client
    monkeypatch.setattr(clients, "Client", lambda url: made.append(make(url)) or made[-1])
    yield
    for client in made:
        clients.loop_thread().run(client.close())
    clients.client_on.cache_clear()


@pytest.fixture
def url(kvstore):
    return f"kvstore://{kvstore}"


@pytest.fixture
def app(url):
    with make_app(url) as app:
        yield app
        # This waits for the deferred writes. One that outlived its store would block the recorder in all later tests.
        worker_shutdown.send(None)


@pytest.fixture
def client(url):
    with SyncClient(url) as client:
        yield client


class Receiver:
    """A consumer on a connection of its own."""

    def __init__(self, app, queue=None, prefetch=10):
        self.connection = app.connection_for_read()
        self._messages = []
        queues = [queue or app.amqp.default_queue]
        self.connection.Consumer(queues, on_message=self._messages.append, prefetch_count=prefetch).consume()

    def next(self):
        self.connection.drain_events(timeout=WAIT_SECONDS)
        return self._messages.pop()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.connection.close()


def states(client):
    return {task.name: task.state for task in client.tasks.find_all()}


def active_task_ids(app, hostname):
    replies = app.control.inspect([hostname], timeout=WAIT_SECONDS).active() or {}
    return [request["id"] for request in replies.get(hostname, [])]


@pytest.mark.parametrize(
    "pool", ["prefork", *[pytest.param(pool, marks=pytest.mark.long) for pool in ("gevent", "threads")]]
)
def test_real_worker(app, url, client, tmp_path, pool):
    tasks = app.tasks
    flags = [f"--pool={pool}", "--concurrency=3", "--hostname=w@test", "--without-mingle", "--max-tasks-per-child=4"]
    with Program(url, tmp_path, "worker", "worker", *flags) as worker:
        canvas = chord([tasks["add"].s(1, 2), tasks["second_try"].s()], tasks["total"].s(), app=app)
        assert (canvas | tasks["add"].s(10)).delay().get(WAIT_SECONDS) == 14
        with pytest.raises(Exception, match=r"too large|larger than"):
            tasks["text"].delay(2_000_000).get(WAIT_SECONDS)

        wait_for(lambda: app.control.ping(["w@test"]), worker.log)
        app.control.revoke("unwanted", destination=["w@test"], reply=True, timeout=WAIT_SECONDS)
        with pytest.raises(exceptions.TaskRevokedError):
            tasks["add"].apply_async(task_id="unwanted").get(WAIT_SECONDS)

        # A task that finishes during a warm shutdown is acknowledged.
        running = tasks["record"].delay(1, until_exists=str(tmp_path / "gate"))
        wait_for((tmp_path / "runs").exists)
        # A prefork child starts a task before the main process has read that it did. With any broker, a shutdown in
        # between discards the job (`AsynPool.flush`): its message is never acknowledged, and the child waits 30 s for
        # its result to be read. The main process lists the task as active once it has read of the start.
        wait_for(lambda: running.id in active_task_ids(app, "w@test"), worker.log)
        worker.process.terminate()
        wait_for(lambda: "Warm shutdown" in worker.log())
        (tmp_path / "gate").touch()
        assert worker.process.wait(WAIT_SECONDS) == 0
    assert states(client)["record"] == "done", worker.log()


@pytest.mark.parametrize(
    "pool", ["solo", *[pytest.param(pool, marks=pytest.mark.long) for pool in ("gevent", "threads")]]
)
def test_task_that_holds_the_gil_keeps_its_message(app, url, client, tmp_path, pool):
    with Program(url, tmp_path, "worker", "worker", f"--pool={pool}", "--without-mingle") as worker:
        app.tasks["hold_gil"].delay(str(tmp_path / "gate"))
        wait_for((tmp_path / "runs").exists, worker.log)
        later_lease = client.lease_grant(11).id  # it outlasts the worker's, unless that is renewed
        wait_for(lambda: later_lease not in client.leases().ids)
        assert states(client) == {"hold_gil": "running"}
        (tmp_path / "gate").touch()
        wait_for(lambda: states(client) == {"hold_gil": "done"}, worker.log)
        assert app.tasks["add"].delay(1, 2).get(WAIT_SECONDS) == 3
        assert [task.attempt for task in client.tasks.find_all()] == [1, 1]


def test_hung_worker_loses_its_prefetched_messages_after_the_limit(app, url, tmp_path):
    settings = 'broker_transport_options = {"max_blocked_seconds": 2}'
    program = f"from tests.compat.celery.app import app; app.conf.{settings}"
    (tmp_path / "limited.py").write_text(program)
    app.tasks["hold_gil"].delay(str(tmp_path / "gate"))
    app.tasks["add"].delay()
    flags = [f"--workdir={tmp_path}", "--app=limited:app", "worker", "--pool=solo", "--without-mingle"]
    with Program(url, tmp_path, "worker", *flags) as worker:
        wait_for((tmp_path / "runs").exists, worker.log)
        with Receiver(app) as receiver:
            assert {receiver.next().headers["task"] for _ in range(2)} == {"hold_gil", "add"}


def test_frozen_program_does_not_start_itself_as_its_keeper(app, monkeypatch):
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    monkeypatch.setattr(Keeper, "_start", Mock())
    with Receiver(app):
        assert not Keeper._start.called


def test_keeper_ends_although_closing_is_interrupted(app, monkeypatch):
    close = Worker.close

    async def interrupted(worker):
        await close(worker)
        raise exceptions.SoftTimeLimitExceeded

    monkeypatch.setattr(Worker, "close", interrupted)
    with Receiver(app) as receiver:
        channel = receiver.connection.default_channel
        process = channel._consumers._keeper._keeper._process
        with pytest.raises(exceptions.SoftTimeLimitExceeded):
            channel.close()
        assert process.poll() is not None


@pytest.mark.long
def test_beat_sends_its_tasks(url, client, tmp_path):
    with Program(url, tmp_path, "beat", "beat", f"--schedule={tmp_path / 'schedule'}") as beat:
        wait_for(lambda: "record" in states(client), beat.log)


def test_countdowns_wait_in_the_cluster_and_can_be_purged(app, client):
    with Receiver(app) as receiver:
        app.send_task("later", countdown=3600)
        app.send_task("soon", countdown=0.05)
        assert receiver.next().headers["task"] == "soon"
        assert states(client) == {"later": "delayed", "soon": "running"}
        assert app.control.purge() == 1
        assert states(client) == {"later": "cancelled", "soon": "running"}


@pytest.mark.parametrize(("is_lowest_first", "order"), [(False, [9, 5, 0]), (True, [0, 5, 9])])
def test_priorities(app, client, is_lowest_first, order):
    app.conf.broker_transport_options = {"lowest_priority_first": is_lowest_first, "global_keyprefix": "shop."}
    for priority in (5, 0, 9):
        app.send_task("job", priority=priority)
    with Receiver(app, prefetch=1) as receiver:
        for priority in order:
            message = receiver.next()
            assert message.properties["priority"] == priority
            assert client.tasks.queues("shop.celery")[0].running == 1
            message.ack()


def test_message_returns_until_it_is_settled(app, client):
    app.send_task("job", [b"\xff"], compression="gzip")
    with Receiver(app) as receiver:
        message = receiver.next()
        assert not message.delivery_info["redelivered"]
        message.requeue()
        assert receiver.next().delivery_info["redelivered"]
    with Receiver(app) as receiver:
        message = receiver.next()
        assert message.decode()[0] == [b"\xff"]
        assert [task.attempt for task in client.tasks.find_all()] == [1]
        message.reject()
    assert states(client) == {"job": "failed"}


def test_acknowledgements_share_a_request_while_one_is_under_way(app, client, monkeypatch):
    complete_many = TaskCalls.complete_many
    sizes = []
    may_respond = Event()

    async def respond_late(self, attempts):
        sizes.append(len(attempts))
        await asyncio.to_thread(may_respond.wait, WAIT_SECONDS)
        await complete_many(self, attempts)

    monkeypatch.setattr(TaskCalls, "complete_many", respond_late)
    for name in "abcd":
        app.send_task(name)
    with Receiver(app) as receiver:
        receiver.next().ack()
        wait_for(lambda: sizes)
        for _ in range(3):
            receiver.next().ack()
        clients.loop_thread().call(may_respond.set)
    assert sizes == [1, 3]
    assert states(client) == dict.fromkeys("abcd", "done")


@pytest.mark.parametrize(("options", "is_prunable"), [({}, True), ({"keep": 600}, False)])
def test_settled_message_is_kept_for_ten_minutes(app, monkeypatch, options, is_prunable):
    app.conf.broker_transport_options = options
    submitted = []

    async def submit(_self, tasks):
        submitted.extend(tasks)

    monkeypatch.setattr(TaskCalls, "submit", submit)
    app.send_task("job")
    assert submitted[0].keep_ms == 600_000
    assert submitted[0].is_prunable == is_prunable


def test_cancelling_a_held_message_revokes_its_task(app, client):
    unwanted = app.send_task("unwanted")
    with Receiver(app) as receiver:
        client.tasks.cancel(receiver.next().delivery_tag)
        other = app.send_task("other")
        receiver.next()
        assert unwanted.id in revoked
        assert other.id not in revoked


def test_durable_queue_that_should_expire_is_refused(app):
    with app.connection_for_read() as connection:
        for queue in (Queue("events", expires=60), Queue("jobs", queue_arguments={"x-message-ttl": 1000})):
            with pytest.raises(OperationalError, match="cannot expire"):
                queue(connection).declare()


def test_overloaded_member_does_not_restart_a_consumer(app, monkeypatch):
    watch = Client.watch

    def refuse_once(*_arguments, **_options):
        monkeypatch.setattr(Client, "watch", watch)
        raise Overloaded("too many requests")

    monkeypatch.setattr(Client, "watch", refuse_once)
    with Receiver(app, Broadcast("all")) as receiver:
        app.send_task("job", queue=Broadcast("all"))
        assert receiver.next().headers["task"] == "job"


def test_foreign_task_is_dead_lettered(app, client):
    client.tasks.submit([Task(queue="celery", name="foreign", payload=b"[[], {}]")])
    app.send_task("job")
    with Receiver(app) as receiver:
        receiver.next().ack()
    assert states(client) == {"foreign": "failed", "job": "done"}


def test_lost_lease_is_a_recoverable_error(app, client):
    app.send_task("job")
    with Receiver(app) as receiver:
        receiver.next()
        client.lease_revoke(client.leases().ids[0])
        with pytest.raises(receiver.connection.recoverable_connection_errors, match="lease has expired"):
            receiver.next()
    with Receiver(app) as receiver:
        assert receiver.next().delivery_info["redelivered"]


def test_publishing_again_after_a_lost_response_creates_one_task(app, client, monkeypatch):
    submit = TaskCalls.submit

    async def lose_response(self, tasks):
        monkeypatch.setattr(TaskCalls, "submit", submit)
        await submit(self, tasks)
        raise DeadlineExceeded("no response", outcome_unknown=True)

    monkeypatch.setattr(TaskCalls, "submit", lose_response)
    for count in (1, 2):
        app.send_task("job", task_id="same")
        assert client.tasks.queues("celery")[0].waiting == count


def run_first_task_of_chain(app):
    request = {"id": "job", "chain": [app.tasks["total"].s()], "delivery_info": {}}
    build_tracer("add", app.tasks["add"], app=app)("job", [1, 2], {}, request)


def test_chain_goes_on_in_a_full_queue(app, client):
    client.set_prefix_quota("kvstore/tasks/celery", max_bytes=100)
    app.send_task("backlog")
    with pytest.raises(QuotaExceeded):
        app.send_task("new")
    run_first_task_of_chain(app)
    assert states(client) == {"backlog": "waiting", "total": "waiting"}


def run_task(app, body, **request):
    @app.task(name="job", bind=True, shared=False, lazy=False)
    def job(self):
        return body(self)

    build_tracer("job", job, app=app)("job", [], {}, {"id": "job", "delivery_info": {}, **request})


@pytest.mark.parametrize("kind", ["callbacks", "errback", "chord", "retry", "replace"])
def test_task_is_continued_in_a_full_queue(app, client, kind):
    client.set_prefix_quota("kvstore/tasks/celery", max_bytes=100)
    app.send_task("backlog")
    app.backend.set_chord_size("group", 1)
    total = app.tasks["total"].s
    body, request, count = {
        "callbacks": (lambda _: 1, {"callbacks": [total(), total()]}, 2),
        "errback": (lambda _: 1 / 0, {"errbacks": [total()]}, 1),
        "chord": (lambda _: 1, {"group": "group", "chord": total()}, 1),
        "retry": (lambda task: task.retry(), {}, 1),
        "replace": (lambda task: task.replace(group(total([1]), total([2]))), {}, 2),
    }[kind]
    run_task(app, body, **request)
    assert len(list(client.tasks.find_all())) == 1 + count


def test_own_message_of_a_task_is_new_work(app, client, monkeypatch):
    def fan_out(_task):
        with pytest.raises(QuotaExceeded):
            app.tasks["add"].s().apply_async()
        monkeypatch.setattr(TaskCalls, "submit", AsyncMock(side_effect=[NoSpace("full"), None]))
        with pytest.raises(NoSpace):
            app.tasks["add"].delay()

    client.set_prefix_quota("kvstore/tasks/celery", max_bytes=100)
    app.send_task("backlog")
    run_task(app, fan_out)
    assert app.AsyncResult("job").successful()


@pytest.mark.parametrize(
    "refusal", [DeadlineExceeded("no response"), NoSpace("full"), QuotaExceeded("full"), IdempotencyKeyExpired("late")]
)
def test_outcomes_of_the_main_process_are_recorded_later(app, client, monkeypatch, refusal):
    monkeypatch.setattr(clients, "TASK_RETRY_SECONDS", 0.01)
    app.conf.result_backend_transport_options = {"retry_policy": {"max_retries": 0}}
    body = app.tasks["total"].s()
    body_result = body.freeze()
    app.backend.set_chord_size("group", 1)
    app.send_task("add", task_id="expired", expires=-1)
    app.send_task("add", task_id="rerun")
    app.send_task("add", task_id="slow", group_id="group", chord=body)
    with Receiver(app) as receiver:
        expired, rerun, slow = [Request(receiver.next(), app=app) for _ in range(3)]

    with monkeypatch.context() as trouble:
        trouble.setattr(results, "_under_way", Mock(side_effect=refusal))
        assert expired.revoked()
        rerun._announce_cancelled()
        slow.on_timeout(soft=False, timeout=1)
        with pytest.raises(type(refusal)):  # any other caller gets the error
            app.backend.mark_as_revoked("other")
        newer = app.backend.encode({"status": "FAILURE", "result": None})
        client.put("celery/results/rerun", newer)

    with pytest.raises(exceptions.ChordError, match="TimeLimitExceeded"):
        body_result.get(WAIT_SECONDS)
    assert [app.AsyncResult(id_).state for id_ in ("expired", "rerun", "slow")] == ["REVOKED", "FAILURE", "FAILURE"]


def received_request(app, **options):
    app.send_task("add", task_id="job", **options)
    with Receiver(app) as receiver:
        message = receiver.next()
        message.ack()
        return Request(message, app=app)


def test_errbacks_of_a_task_and_its_chord_run_in_the_thread_of_the_worker(app, monkeypatch):
    @app.task(shared=False)
    def notify(request, _error, _traceback):
        calls[request.id] = (current_thread(), app.AsyncResult("job").state)
        with pytest.raises(RequestTooLarge):
            app.send_task("mail", ["x" * 2_000_000])

    monkeypatch.setattr(outcomes, "WAIT_SECONDS", WAIT_SECONDS)
    calls = {}
    app.backend.set_chord_size("group", 1)
    body = app.tasks["total"].s().set(task_id="body").on_error(notify.s())
    received_request(app, link_error=notify.s(), group_id="group", chord=body).on_timeout(soft=False, timeout=1)
    assert calls == dict.fromkeys(["job", "body"], (current_thread(), "FAILURE"))


def test_only_the_writes_of_an_outcome_wait_for_the_end_of_an_outage(app, client, monkeypatch):
    @app.task(shared=False)
    def notify(_request, _error, _traceback):
        with app.connection_for_write() as connection:
            app.send_task("mail", queue=Queue("mail", Exchange("mail", "topic"), "mail"), connection=connection)
        threads.append(current_thread())

    monkeypatch.setattr(clients, "TASK_RETRY_SECONDS", 0.01)
    threads = []
    app.backend.set_chord_size("group", 1)
    total = app.tasks["total"].s
    successor = total().set(task_id="next", group_id="group", chord=total().set(task_id="body"))
    request = received_request(app, link_error=[notify.s(), total()], chain=[successor])
    with monkeypatch.context() as outage:
        for owner, name in [(results, "_under_way"), (Client, "get"), (TaskCalls, "submit")]:
            outage.setattr(owner, name, Mock(side_effect=DeadlineExceeded("no response")))
        request.on_timeout(soft=False, timeout=1)
        assert threads == [current_thread()]

    wait_for(lambda: states(client) == {"add": "done", "mail": "waiting", "total": "waiting"})
    assert {app.AsyncResult(id_).state for id_ in ("job", "next", "body")} == {"FAILURE"}


def test_shutdown_gives_up_deferred_writes_only_if_the_cluster_does_not_take_them(app, client, monkeypatch):
    monkeypatch.setattr(clients, "TASK_RETRY_SECONDS", 0.01)
    monkeypatch.setattr(outcomes, "WAIT_SECONDS", 0.01)
    monkeypatch.setattr(outcomes, "SHUTDOWN_SECONDS", 0)
    successors = [app.tasks["total"].s().set(task_id=f"next{number}") for number in range(50)]
    request = received_request(app, chain=successors)
    with monkeypatch.context() as trouble:
        trouble.setattr(results, "_under_way", Mock(side_effect=NoSpace("full")))
        request.on_timeout(soft=False, timeout=1)
        worker_shutdown.send(None)

    app.AsyncResult("job").get(WAIT_SECONDS, propagate=False)
    worker_shutdown.send(None)
    assert client.get("celery/results/", prefix=True).count == 51


@pytest.mark.skipif(VERSION < (5, 7), reason="it reads no state there")
def test_main_process_does_not_repeat_a_read(app, monkeypatch):
    monkeypatch.setattr(Client, "get", AsyncMock(side_effect=[DeadlineExceeded("no response"), Mock(value=None)]))
    control.revoke(Mock(app=app), "unread")
    assert Client.get.call_count == 1


def test_task_that_waits_for_room_broadcasts_once(app, client, monkeypatch):
    monkeypatch.setattr(clients, "TASK_RETRY_SECONDS", 0)
    monkeypatch.setattr(TaskCalls, "submit", AsyncMock(side_effect=[NoSpace("full"), NoSpace("full"), None]))
    everyone = Broadcast("all")
    with Receiver(app, everyone):
        run_task(app, lambda task: task.retry(queue=Queue("archive", everyone.exchange)))
    assert TaskCalls.submit.call_count == 3
    assert [stored.version for stored in client.get("celery/broadcasts/", prefix=True).kvs] == [1]


def test_events_and_replies_do_not_wait_for_the_end_of_an_outage(app, monkeypatch):
    async def fail(*_arguments, **_options):
        raise DeadlineExceeded("no response")

    monkeypatch.setattr(outbox, "WAIT_SECONDS", 0)
    with app.connection_for_write() as connection, Receiver(app, app.events.Receiver(connection).queue) as receiver:
        events = app.events.Dispatcher(connection)
        with monkeypatch.context() as outage:
            outage.setattr("kvstore.contrib.celery.exchanges.Exchange._route", fail)
            for kind in ("task-started", "worker-heartbeat", "task-succeeded"):
                events.send(kind, retry=True)
            mailbox = app.control.mailbox(connection)
            mailbox._publish_reply("pong", mailbox.reply_exchange.name, "caller", "ticket")
            with pytest.raises(connection.recoverable_connection_errors):  # this only looks like an event
                connection.Producer().publish("line", exchange="logs", headers={"hostname": "web"}, delivery_mode=1)
        assert [receiver.next().decode()["type"] for _ in range(2)] == ["task-started", "task-succeeded"]


@pytest.mark.parametrize("refusal", [DeadlineExceeded("no response"), NoSpace("full")])
def test_task_waits_to_store_its_result_and_to_continue_its_chain(app, client, monkeypatch, refusal):
    def fail_at_first(owner, name, error):
        method = getattr(owner, name)
        errors = [error] * 30

        async def call(*arguments, **options):
            if errors:
                raise errors.pop()
            return await method(*arguments, **options)

        monkeypatch.setattr(owner, name, call)

    monkeypatch.setattr(clients, "TASK_RETRY_SECONDS", 0)
    fail_at_first(results, "replace", NoSpace("full"))
    fail_at_first(TaskCalls, "submit", refusal)
    run_first_task_of_chain(app)
    assert app.AsyncResult("job").result == 3
    assert states(client) == {"total": "waiting"}


def test_exchange_routes_to_queues_that_other_processes_have_bound(app, client):
    media = Exchange("media", "topic")
    with app.connection_for_write() as connection:
        for name, pattern in {"all": "#.png", "images": "image.*", "videos": "video.*", "deleted": "#"}.items():
            Queue(name, media, pattern)(connection).declare()
        Queue("monitor", media, "image.*", durable=False, auto_delete=True)(connection).declare()
        Queue("deleted")(connection).delete()
    app.send_task("job", exchange="media", routing_key="image.png")
    assert {task.queue for task in client.tasks.find_all()} == {"all", "images"}
    with pytest.raises(OperationalError, match="no queue is bound"):
        app.send_task("job", exchange="media", routing_key="typo")


def test_topic_wildcards():
    keys = ["a", "a.b", "a.b.c", "ab", "b.c"]
    for pattern, expected in {"a.#": keys[:3], "a.*": ["a.b"], "#.c": ["a.b.c", "b.c"], "a": ["a"]}.items():
        binding = Binding("queue", pattern, "topic")
        assert list(filter(binding.matches, keys)) == expected
        assert all(key.startswith(binding.common_prefix) for key in expected)


def test_broadcast_reaches_every_consumer(app, client):
    with Receiver(app, Broadcast("all")) as first, Receiver(app, Broadcast("all")) as second:
        app.send_task("job", queue=Broadcast("all"))
        assert first.next().headers["task"] == second.next().headers["task"] == "job"
    assert not client.tasks.queues()


def test_refusals_name_their_cause_over_tls(tmp_path, certificates):
    with Cluster(1, tmp_path, tls=certificates, flags=["--quota-backend-bytes=4000000"]) as cluster:
        files = f"cacert={certificates.ca}&cert={certificates.client.cert}&key={certificates.client.key}"
        address = f"{cluster.members[0].target}?{files}"
        with SyncClient(f"kvstores://{address}") as client:
            for name in ("root", "shop"):
                client.auth.user_add(name, "p@ss")
                client.auth.role_add(name)
                client.auth.user_grant_role(name, name)
            client.auth.role_grant_permission("shop", "readwrite", "celery/", prefix=True)
            client.auth.role_grant_permission("shop", "write", "kvstore/tasks/celery")
            client.auth.enable()
        app = make_app(f"kvstores://shop:p%40ss@{address}")

        with pytest.raises(PermissionDenied, match=r"queue 'other'.*permission denied") as refusal:
            app.send_task("job", queue="other")
        assert isinstance(refusal.value, OperationalError)
        with Receiver(app) as receiver, pytest.raises(PermissionDenied, match="consume"):
            receiver.next()
        with pytest.raises(RequestTooLarge, match=r"publish \d{7} bytes"):
            app.send_task("job", ["x" * 2_000_000])
        with pytest.raises(NoSpace, match="space"):
            wait_for(lambda: not app.send_task("job", ["x" * 500_000]))
        with pytest.raises(NoSpace):
            app.backend.mark_as_done("large", "x" * 1_000_000)
        with pytest.raises(NoSpace):
            app.backend.on_chord_part_return(Context(id="large", group="group"), "SUCCESS", "x" * 1_000_000)
        app.backend.mark_as_done("small", 1)  # an alarm would refuse it


def test_outage_is_a_recoverable_error(monkeypatch):
    app = make_app(f"kvstore://127.0.0.1:{free_ports(1)[0]}")
    monkeypatch.setitem(Client.__init__.__kwdefaults__, "dial_timeout", 0.05)
    with app.connection_for_write() as connection, pytest.raises(connection.recoverable_connection_errors):
        connection.ensure_connection(max_retries=0, reraise_as_library_errors=False)
    with pytest.raises(exceptions.TimeoutError):
        app.AsyncResult("job").get(timeout=0.01)


def test_password_is_not_shown(kvstore):
    app = make_app(f"kvstore://ann:s3cret@{kvstore},{kvstore}")
    connection = app.connection_for_read().clone()
    stats = connection.info() | {"password": ""}
    assert "s3cret" not in f"{stats} {connection} {app.backend.as_uri()}"
    if VERSION < (5, 7):  # its report cannot parse several ports
        app.conf.result_backend = f"kvstore://ann:s3cret@{kvstore}"
    assert "s3cret" not in app.bugreport()
    assert connection.as_uri(include_password=True) == app.conf.broker_url


@pytest.mark.parametrize("backend", ["", "kvstore.contrib.celery:Backend+"])
def test_pickled_result_has_no_password(monkeypatch, backend):
    url = f"kvstore://ann:s3cret@127.0.0.1:{free_ports(1)[0]}"
    app = make_app(url)
    app.conf.result_backend = backend + url
    monkeypatch.setattr("celery._state._tls.current_app", app)
    pickled = pickle.dumps(app.AsyncResult("job"))
    assert b"s3cret" not in pickled
    assert pickle.loads(pickled).backend.url == url


@pytest.mark.parametrize("has_backend", [False, True])
def test_pickled_result_keeps_its_cluster_under_another_app(monkeypatch, has_backend):
    port, other_port = free_ports(2)
    app = make_app(f"kvstore://127.0.0.1:{port}")
    other = make_app(f"kvstore://ann:s3cret@127.0.0.1:{other_port}")
    if not has_backend:
        other.conf.result_backend = None
    monkeypatch.setattr("celery._state._tls.current_app", other)
    assert pickle.loads(pickle.dumps(app.AsyncResult("job"))).backend.url == app.backend.url


def test_settings_of_the_guide_can_be_printed_in_a_new_process(quiet):
    settings = re.findall(r"```py\n(.*?)```", (ROOT / "docs/guides/celery.md").read_text(), re.DOTALL)[0]
    program = f"{settings}import celery; celery.Celery(config_source='__main__').conf.humanize()"
    subprocess.run([sys.executable, "-c", program], env=os.environ | quiet.environment, check=True)


def test_timeout_applies_to_the_first_read_of_a_result(app, monkeypatch):
    async def hang(*_arguments, **_options):
        await asyncio.sleep(WAIT_SECONDS)
        raise AssertionError("the read was not cancelled")

    monkeypatch.setattr(Client, "txn", hang)
    with pytest.raises(exceptions.TimeoutError):
        app.AsyncResult("job").get(timeout=0.01)


def test_large_group_needs_one_watch(app, monkeypatch):
    watch = Client.watch
    watched = []

    def record(self, key, **options):
        watched.append(key)
        return watch(self, key, **options)

    monkeypatch.setattr(Client, "watch", record)
    members = app.GroupResult("group", [app.AsyncResult(str(number)) for number in range(70)])
    with ThreadPoolExecutor() as threads:
        values = threads.submit(members.get, WAIT_SECONDS)
        wait_for(lambda: watched)
        for number in reversed(range(71)):
            app.backend.mark_as_done(str(number), number)
        assert values.result() == list(range(70))
    assert len(watched) == 1


def test_results_share_one_watch_stream(app, monkeypatch):
    run_stream = WatchHub._run_stream
    streams = []
    monkeypatch.setattr(WatchHub, "_run_stream", lambda *arguments: streams.append(1) or run_stream(*arguments))
    for id_ in "abc":
        finish = partial(app.backend.mark_as_done, id_, 7)
        assert app.AsyncResult(id_).get(WAIT_SECONDS, interval=0.01, on_interval=finish) == 7
    assert len(streams) == 1


def test_chord_with_too_large_results_names_the_limit(app):
    body = app.tasks["total"].s()
    result = body.freeze()
    app.backend.set_chord_size("group", 2)
    for index in range(2):
        request = Context(id=f"part{index}", group="group", group_index=index, chord=body)
        app.backend.mark_as_done(request.id, "x" * 900_000, request)
    with pytest.raises(exceptions.ChordError, match=r"max-request-bytes.*references"):
        result.get(WAIT_SECONDS)


def test_settings_that_cannot_apply_are_refused(url):
    for app, reason in [
        (make_app(url, broker_use_ssl=True), "kvstores://"),
        (make_app(f"{url};{url}"), "one URL"),
        (make_app(f"{url}/0"), "without a path"),
        (make_app(url, broker_transport_options={"lease_ttl": "10"}), "lease_ttl"),
        (make_app(url, broker_transport_options={"lease_ttl": 0}), "lease_ttl"),
        (make_app(url, broker_transport_options={"max_blocked_seconds": -1}), "max_blocked_seconds"),
        (make_app(url, broker_transport_options={"keep": 1}), "keep"),
        (make_app(url, broker_transport_options={"priority_steps": [0, 9]}), "lowest_priority_first"),
    ]:
        with pytest.raises(ValueError, match=reason):
            app.connection_for_write().connect()


def test_result_is_pushed_expires_and_stays_successful(app, client):
    app.conf.result_expires = 600
    app.backend.mark_as_started("job")
    has_read = Event()
    with ThreadPoolExecutor() as threads:
        # With this interval, a backend that polls would exceed the test's timeout.
        result = threads.submit(app.AsyncResult("job").get, 60, interval=3600, on_message=lambda _: has_read.set())
        assert has_read.wait(WAIT_SECONDS)
        app.backend.mark_as_done("job", 7)
        assert result.result(WAIT_SECONDS) == 7
    app.backend.mark_as_failure("job", ValueError())
    assert app.AsyncResult("job").get() == 7
    assert 0 < client.ttl("celery/results/job") <= 600


def test_chord_survives_repeated_tasks_and_a_crash_before_its_body(app, client, monkeypatch):
    def finish(index):
        request = Context(id=f"part{index}", group="group", group_index=index, chord=app.tasks["total"].s())
        app.backend.mark_as_done(request.id, index, request)

    app.backend.set_chord_size("group", 2)
    finish(1)
    finish(1)
    with monkeypatch.context() as patch, suppress(SystemExit):
        patch.setattr(app.backend, "_send_body", lambda *_: sys.exit())
        finish(0)
    finish(1)
    assert not states(client)

    finish(0)
    assert not client.get("celery/chords/", prefix=True).kvs
    finish(0)
    assert client.tasks.queues("celery")[0].waiting == 1
    with Receiver(app) as receiver:
        assert receiver.next().decode()[0] == [[0, 1]]


def test_outcomes_are_recorded_after_an_errback_has_exited():
    recorder = outcomes.Recorder()
    recorder.record(outcomes.Outcome("first", sys.exit))
    second = outcomes.Outcome("second", Mock())
    recorder.record(second)
    assert second.done.wait(WAIT_SECONDS)
