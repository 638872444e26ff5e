"""Keys and debounce reach the cluster from an app, a transaction, a schedule and a workflow."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore.client.errors import InvalidRequest
from kvstore.tasks import App, TaskCancelled, current, workflows
from tests.kvstore.store.services.member import RunningMember
from tests.kvstore.tasks.workers import working


@pytest.fixture
async def app(tmp_path: Path) -> AsyncIterator[App]:
    async with RunningMember(tmp_path / "state") as member, App(member.url) as app:
        yield app


async def echo(key: str) -> str:
    return key


async def test_an_argument_called_key_belongs_to_the_function(app: App) -> None:
    function = app.task(echo)
    handles = [await app.submit(variant, key="argument") for variant in (function, function.using(key="acme"))]
    assert [(await handle.info()).key for handle in handles] == ["", "acme"]
    async with working(app):
        assert [await handle.result(20) for handle in handles] == ["argument"] * 2


async def test_transactions_that_debounce_commit_and_the_last_task_runs(app: App) -> None:
    function = app.task(echo).using(unique_key="page", debounce=True)
    first = await app.submit(function.using(delay=3600), "first")
    async with app.transaction() as change:
        change.put("page", "third")
        change.submit(function, "second")
        last_id = change.submit(function, "third")
    assert change.succeeded
    with pytest.raises(TaskCancelled):
        await first.result(20)
    async with working(app):
        assert await app.handle(last_id).result(20) == "third"


async def test_a_follow_up_can_debounce(app: App) -> None:
    function = app.task(echo).using(unique_key="page", debounce=True)
    editor = app.task(name="editor")(lambda: current().submit(function, "second"))
    await app.submit(function.using(delay=3600), "first")
    async with working(app):
        follow_up_id = await (await app.submit(editor)).result(20)
        assert await app.handle(follow_up_id).result(20) == "second"


async def test_a_child_does_not_inherit_the_key(app: App) -> None:
    function = app.task(echo)

    @app.workflow(key="acme")
    async def parent() -> str:
        return await (await workflows.child(function, "done")).result()

    await app.client.tasks.set_queue("default", key_concurrency=1)
    async with working(app):
        assert await (await app.submit(parent)).result(20) == "done"


async def test_options_that_cannot_work_are_refused(app: App) -> None:
    function = app.task(echo)
    with pytest.raises(InvalidRequest, match="debounce needs a unique key"):
        await app.submit(function.using(debounce=True), "")
    with pytest.raises(InvalidRequest, match="debounce_max needs debounce"):
        await app.submit(function.using(debounce_max=5), "")
    with pytest.raises(InvalidRequest, match="a subscription cannot have key_concurrency"):
        await app.client.tasks.set_queue("kvstore/subscription/mail", key_concurrency=2)
