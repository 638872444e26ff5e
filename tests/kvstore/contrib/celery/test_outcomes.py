"""Tests that a task's outcome and its successors are recorded despite an outage or a full store."""

import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from threading import Event, current_thread
from unittest.mock import AsyncMock, Mock

import pytest
from celery import VERSION, exceptions, group
from celery.app.trace import build_tracer
from celery.signals import worker_shutdown
from celery.worker import control
from celery.worker.request import Request
from kombu import Exchange, Queue
from kombu.common import Broadcast

from kvstore.client import Client
from kvstore.client.errors import (
    DeadlineExceeded,
    IdempotencyKeyExpired,
    NoSpace,
    QuotaExceeded,
    RequestTooLarge,
)
from kvstore.client.tasks import TaskCalls
from kvstore.contrib.celery import clients, outbox, outcomes, results
from tests.kvstore.contrib.celery.queues import Receiver, states
from tests.support.waiting import WAIT_SECONDS, wait_for

pytestmark = pytest.mark.slow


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


def test_main_loop_goes_on_however_many_writes_are_deferred(monkeypatch):
    monkeypatch.setattr(outcomes, "WAIT_SECONDS", 0.01)
    recorder = outcomes.Recorder()
    has_room = Event()
    written = []

    def main_loop():
        recorder.record(outcomes.Outcome("first", has_room.wait))
        for number in range(10_010):
            recorder.record(outcomes.Outcome("job", partial(written.append, number)))

    with ThreadPoolExecutor() as pool:
        try:
            pool.submit(main_loop).result(WAIT_SECONDS)
        finally:
            has_room.set()
    worker_shutdown.send(None)
    assert written == list(range(10_010))


def test_warm_shutdown_waits_for_the_deferred_writes_and_says_so(app, client, monkeypatch):
    monkeypatch.setattr(clients, "TASK_RETRY_SECONDS", 0.01)
    monkeypatch.setattr(outcomes, "WAIT_SECONDS", 0.01)
    monkeypatch.setattr(outcomes, "log", Mock())
    successors = [app.tasks["total"].s().set(task_id=f"next{number}") for number in range(50)]
    refuse = Mock(side_effect=NoSpace("full"))
    with ThreadPoolExecutor() as pool:
        with monkeypatch.context() as trouble:
            trouble.setattr(results, "_under_way", refuse)
            received_request(app, chain=successors).on_timeout(soft=False, timeout=1)
            shutdown = pool.submit(worker_shutdown.send, None)
            wait_for(lambda: outcomes.log.warning.called and refuse.call_count > 20)
            assert not shutdown.done()
        shutdown.result()
    assert client.get("celery/results/", prefix=True).count == 51


def test_cold_shutdown_does_not_wait_for_the_end_of_an_outage(app, monkeypatch):
    monkeypatch.setattr(clients, "TASK_RETRY_SECONDS", 0.01)
    monkeypatch.setattr(outcomes, "WAIT_SECONDS", 0.01)
    with monkeypatch.context() as trouble:
        trouble.setattr(results, "_under_way", Mock(side_effect=NoSpace("full")))
        received_request(app).on_timeout(soft=False, timeout=1)
        trouble.setattr("celery.worker.state.should_terminate", True)
        worker_shutdown.send(None)
    worker_shutdown.send(None)
    assert app.AsyncResult("job").state == "FAILURE"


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


def test_outcomes_are_recorded_after_an_errback_has_exited():
    recorder = outcomes.Recorder()
    recorder.record(outcomes.Outcome("first", sys.exit))
    second = outcomes.Outcome("second", Mock())
    recorder.record(second)
    assert second.done.wait(WAIT_SECONDS)
