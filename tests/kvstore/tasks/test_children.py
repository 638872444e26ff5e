"""Child processes of isolated tasks."""

import os
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import psutil
import pytest

from kvstore.tasks import App, TaskFailed
from kvstore.tasks.processes.loading import Loader, LoadRequest
from tests.kvstore.store.services.member import RunningMember
from tests.kvstore.tasks.unruly_app import (
    app,
    describe_child,
    exit_in_child,
    ignore_time_limit,
    ping,
    ping_on_loop,
    start_family,
    use_multiprocessing,
)
from tests.kvstore.tasks.workers import family, is_alive, working
from tests.support.waiting import growing_timeouts, until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
async def member(tmp_path: Path) -> AsyncIterator[RunningMember]:
    async with RunningMember(tmp_path / "state") as member:
        app.endpoints = member.url
        async with app:
            yield member


async def child_pid(megabytes: int = 0) -> int:
    return (await (await app.submit(describe_child, megabytes)).result(60))["pid"]


async def test_child_process_is_reused_until_a_timeout_kills_it_and_its_descendants(
    member: RunningMember, tmp_path: Path
):
    async with working(app):
        found = await (await app.submit(describe_child)).result(60)
        assert (found["endpoints"], found["hook"]) == (member.url, f"process {found['pid']}")
        assert await (await app.submit(use_multiprocessing)).result(60) == 3
        with pytest.raises(TaskFailed, match="SystemExit: 7"):
            await (await app.submit(exit_in_child)).result(60)
        handle = await app.submit(start_family.using(run_timeout=600), str(tmp_path / "pids"))
        processes = await family(tmp_path / "pids")
        assert processes[0].pid == found["pid"]
        member.server.clock += 601
        with pytest.raises(TaskFailed, match="took longer"):
            await handle.result(60)
        await until(lambda: not any(map(is_alive, processes)))


async def test_child_process_is_replaced_if_it_dies_or_reaches_a_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("UNRULY_EXITS", str(tmp_path))
    async with working(app, max_tasks_per_child=2, max_memory_per_child=150 << 20):
        killed = psutil.Process(await child_pid())
        killed.kill()
        await until(lambda: not is_alive(killed))
        busy = await child_pid()
        assert await child_pid() == busy != killed.pid
        large = await child_pid(150)
        assert large != busy
        await until((tmp_path / str(busy)).exists, "the end of the process hook")
        await until((tmp_path / str(large)).exists, "the end of the process hook")


async def test_task_fails_in_a_child_that_lacks_a_hook(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app.hooks, "task", [*app.hooks.task, lambda *_: None])
    async with working(app):
        with pytest.raises(TaskFailed, match="lacks some of the app's hooks"):
            await child_pid()


async def test_isolated_worker_interrupts_a_plain_function_and_then_kills_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "pid"
    path.touch()
    async with working(app, isolated=True):
        assert await (await app.submit(ping_on_loop)).result(60) == os.getpid()
        assert await (await app.submit(ping)).result(60) != os.getpid()
        for seconds in growing_timeouts(0.3):
            monkeypatch.setattr("kvstore.tasks.worker.runner.KILL_SECONDS", seconds)
            handle = await app.submit(ignore_time_limit.using(run_timeout=seconds), str(path))
            with pytest.raises(TaskFailed, match="took longer"):
                await handle.result(60)
            if path.read_text():
                break
        await until(lambda: not psutil.pid_exists(int(path.read_text())))


async def test_only_an_isolated_worker_runs_its_entry_point_for_an_importable_function() -> None:
    entry_point = partial(os._exit, 7)
    async with working(app, entry_point=entry_point):
        await child_pid()
    async with working(app, entry_point=entry_point, isolated=True):
        handle = await app.submit(describe_child.using(retries=0))
        with pytest.raises(TaskFailed, match="exit code 7"):
            await handle.result(60)


def test_child_takes_a_function_that_is_not_importable_from_the_entry_point() -> None:
    own = App()
    local = own.task(name="local")(lambda: None)
    assert Loader(lambda: own, [], is_worker_isolated=False).find(LoadRequest.of(local)) is local
    with pytest.raises(LookupError, match="no task named 'local'"):
        Loader(App, [], is_worker_isolated=False).find(LoadRequest.of(local))


def test_no_function_is_loaded_after_the_entry_point_has_failed() -> None:
    def entry_point() -> App:
        raise OSError("the database is down")

    with pytest.raises(OSError, match="the database is down"):
        Loader(entry_point, [], is_worker_isolated=True).find(LoadRequest.of(describe_child))
