"""Run these tests with `pytest`. They need the package `kvstore-raft`."""

import asyncio
import json
import socket
import sqlite3
from contextlib import aclosing, asynccontextmanager, closing
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import feed
import pytest
import uvicorn
from accounts import PREFIX, forget_owner, open_account, transfer
from projection import Projection

from kvstore.client.errors import RevisionError
from kvstore.tasks import App


@pytest.fixture(autouse=True)
def _default_endpoints(kvstore, monkeypatch):
    monkeypatch.setenv("KVSTORE_URL", f"kvstore://{kvstore}")


@asynccontextmanager
async def ledger():
    async with asyncio.timeout(120), App() as app:
        await app.client.keep_history(PREFIX)
        await open_account(app.client, "1", "Ann", 100)
        await open_account(app.client, "2", "Bob", 0)
        yield app


async def until(condition):
    while True:
        if condition():
            return
        await asyncio.sleep(0.01)


async def prune(client):
    """Prune all history that is not kept."""
    for _ in range(2):
        revision = (await client.put("other", "")).header.revision
    await client.set_history_retention(size=0)
    await client.compact(revision, physical=True)
    first_revision = 0
    while first_revision < revision - 1:
        first_revision = (await client.history_retention()).whole_revision


def balances(database):
    return database.execute("SELECT owner, balance FROM balances ORDER BY account").fetchall()


def test_replay_after_an_erasure_and_pruning_equals_the_live_projection():
    async def scenario(live, replayed):
        async with ledger() as app, asyncio.TaskGroup() as tasks:
            running = tasks.create_task(Projection(app.client, live).run())
            await until(lambda: balances(live) == [("Ann", 100), ("Bob", 0)])
            outcomes = await asyncio.gather(*(transfer(app, "1", "2", 40) for _ in range(3)), return_exceptions=True)
            assert [type(outcome) for outcome in outcomes if outcome] == [ValueError]
            await forget_owner(app.client, "1")
            await until(lambda: balances(live) == [(None, 20), ("Bob", 80)])
            running.cancel()

            last = await app.client.append(PREFIX + "2", "{}")
            await app.client.delete(f"{PREFIX}2/{last:016}")
            await transfer(app, "2", "1", 5)
            await prune(app.client)
            erased = []
            while not erased:
                erased = [change async for change in app.client.history(PREFIX, prefix=True) if change.event.kv.erased]
            for database in (live, replayed):
                await Projection(app.client, database).catch_up()
                assert balances(database) == [(None, 25), ("Bob", 75)]

    with closing(sqlite3.connect(":memory:")) as live, closing(sqlite3.connect(":memory:")) as replayed:
        asyncio.run(scenario(live, replayed))


def test_rebuild_finds_the_events_that_are_older_than_the_history():
    async def scenario(database):
        async with ledger() as app:
            await app.client.stop_keeping_history(PREFIX)
            await prune(app.client)
            projection = Projection(app.client, database)
            with pytest.raises(RevisionError):
                await projection.catch_up()
            assert balances(database) == []

            await projection.rebuild()
            await transfer(app, "1", "2", 30)
            await projection.catch_up()
            assert balances(database) == [("Ann", 70), ("Bob", 30)]

    with closing(sqlite3.connect(":memory:")) as database:
        asyncio.run(scenario(database))


def read_events(response, count):
    """Return the ID and the event of each of the next messages."""
    lines = [response.readline().decode().strip().partition(": ")[2] for _ in range(3 * count)]
    return [(id_, json.loads(data)["event"]) for id_, data in zip(lines[::3], lines[1::3], strict=True)]


def test_browser_resumes_in_the_middle_of_a_transaction():
    async def scenario(listener):
        async def connect(headers):
            request = Request(f"http://127.0.0.1:{listener.getsockname()[1]}/events", headers=headers)
            return await asyncio.to_thread(build_opener(ProxyHandler({})).open, request, timeout=60)

        server = uvicorn.Server(uvicorn.Config(feed.web, log_config=None, ws="none"))
        async with ledger() as app, asyncio.TaskGroup() as tasks:
            tasks.create_task(server.serve([listener]))
            with await connect({}) as first:
                past = await asyncio.to_thread(read_events, first, 4)
                with await connect({"Last-Event-ID": past[0][0]}) as second:
                    assert await asyncio.to_thread(read_events, second, 3) == past[1:]
                    await transfer(app, "1", "2", 30)
                    await forget_owner(app.client, "1")
                    for browser in (first, second):
                        new = await asyncio.to_thread(read_events, browser, 3)
                        assert [event for _, event in new] == [{"amount": -30}, {"amount": 30}, None]
            for last_id, status in [("x", "400"), ("999999-0", "409")]:
                with pytest.raises(HTTPError, match=status) as refusal:
                    await connect({"Last-Event-ID": last_id})
                refusal.value.close()
            server.should_exit = True

    with socket.create_server(("127.0.0.1", 0)) as listener:
        asyncio.run(scenario(listener))


def test_slow_browser_is_disconnected(monkeypatch):
    async def scenario():
        async with ledger() as app, asyncio.TaskGroup() as tasks:
            shared = feed.Feed(app.client)
            async with aclosing(shared.changes(None)) as changes:
                await anext(changes)
                following = tasks.create_task(shared.run(1))
                await until(lambda: not shared.queues)
                assert len([change async for change in changes]) == 3
            following.cancel()

    monkeypatch.setattr(feed, "BACKLOG", 1)
    asyncio.run(scenario())
