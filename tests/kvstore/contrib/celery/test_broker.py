"""Tests how the broker routes, delivers and settles messages."""

import asyncio
from threading import Event

import pytest
from celery.worker.state import revoked
from kombu import Exchange, Queue
from kombu.common import Broadcast
from kombu.exceptions import OperationalError

from kvstore.client import Client
from kvstore.client.errors import (
    DeadlineExceeded,
    NoSpace,
    Overloaded,
)
from kvstore.client.tasks import TaskCalls
from kvstore.contrib.celery import clients
from kvstore.contrib.celery.exchanges import Binding
from kvstore.pb.tasks_pb2 import Task
from tests.compat.celery.app import make_app
from tests.kvstore.contrib.celery.queues import Receiver, states
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_SECONDS, wait_for

pytestmark = pytest.mark.slow


def test_countdowns_wait_in_the_cluster_and_can_be_purged(app, client):
    with Receiver(app) as receiver:
        app.send_task("later", countdown=3600)
        app.send_task("soon", countdown=0.05)
        assert receiver.next().headers["task"] == "soon"
        assert states(client) == {"later": "delayed", "soon": "running"}
        assert app.control.purge() == 1
        assert states(client) == {"soon": "running"}


def test_purge_makes_room_in_a_full_store(tmp_path):
    with Cluster(1, tmp_path, flags=["--quota-backend-bytes=4000000"]) as cluster:
        app = make_app(f"kvstore://{cluster.members[0].target}")

        def fill():
            for count in range(100):
                try:
                    app.send_task("job", ["x" * 500_000])
                except NoSpace:
                    return count
            pytest.fail("the store did not fill")

        count = fill()
        assert app.control.purge() == count > 0
        assert fill() == count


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

    async def submit(_self, tasks, **_):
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

    async def lose_response(self, tasks, **options):
        monkeypatch.setattr(TaskCalls, "submit", submit)
        await submit(self, tasks, **options)
        raise DeadlineExceeded("no response", outcome_unknown=True)

    monkeypatch.setattr(TaskCalls, "submit", lose_response)
    for count in (1, 2):
        app.send_task("job", task_id="same")
        assert client.tasks.queues("celery")[0].waiting == count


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
