"""Tests the optimizations for short tasks: batched requests without idempotency keys, and threads without futures."""

import asyncio
import subprocess
import sys
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from kvstore.client.calls.idempotency import KeySource
from kvstore.tasks import App
from kvstore.tasks.threads import Threads
from kvstore.tasks.worker.job import ReportLinger
from tests.kvstore.store.services.member import RunningMember
from tests.kvstore.tasks.workers import working
from tests.support.waiting import until


async def test_tasks_assigned_together_complete_in_one_log_entry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.tasks.worker.job.LINGER_SECONDS", 60)
    async with RunningMember(tmp_path) as member, App(member.url) as app:
        ended: list[list[str]] = []
        member.server.tasks.on_events.append(lambda events: ended.append(events.ended))

        @app.task
        async def slow() -> None:
            await asyncio.sleep(0.01)

        handles = [await app.submit(slow) for _ in range(4)]
        async with working(app, concurrency=1, prefetch=3):
            await handles[-1].result(20)
        assert [len(ids) for ids in ended if ids] == [4]


async def test_completion_report_does_not_wait_for_a_long_running_attempt() -> None:
    linger = ReportLinger()
    linger.running = 2
    await asyncio.wait_for(linger.finished(), 20)


async def test_every_submission_has_an_idempotency_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    keys: list[str] = []
    new_key = KeySource.new_key

    def noted(source: KeySource) -> str:
        keys.append(new_key(source))
        return keys[-1]

    monkeypatch.setattr(KeySource, "new_key", noted)
    async with RunningMember(tmp_path) as member, App(member.url) as app:
        ping = app.task(name="ping")(lambda: None)
        for function, count in ((ping, 1), (ping.using(unique_key="u"), 2), (ping.using(keep=1), 3)):
            await app.submit(function)
            assert len(keys) == count


async def test_threads_are_reused_and_a_hung_call_blocks_no_other_call() -> None:
    threads = Threads()
    release = threading.Event()
    used = list[threading.Thread]()

    def call(hangs: bool) -> Callable[[], None]:
        if hangs:
            release.wait(20)
        return partial(used.append, threading.current_thread())

    threads.start(partial(call, True))
    for count in (1, 2, 3):
        threads.start(partial(call, False))
        await until(lambda count=count: len(used) == count)
    threads.close()
    release.set()
    await until(lambda: len(used) == 4 and not any(thread.is_alive() for thread in used))
    assert len(set(used)) == 2


@pytest.mark.slow
def test_a_program_exits_although_it_has_not_closed_its_threads() -> None:
    program = "from kvstore.tasks import threads as t; t.POLL_SECONDS = 0.01; t.Threads().start(lambda: lambda: None)"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
