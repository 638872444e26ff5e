"""Tests how the result backend stores results, waits for them and completes chords."""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from threading import Event

import pytest
from celery import exceptions
from celery.app.task import Context

from kvstore.client import Client
from kvstore.client.watch_hub import WatchHub
from tests.kvstore.contrib.celery.queues import Receiver, states
from tests.support.waiting import WAIT_SECONDS, wait_for

pytestmark = pytest.mark.slow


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
