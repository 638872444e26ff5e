"""Compares what a cluster serves with what the members of a sample had acknowledged."""

import asyncio
import shutil
import tempfile
from contextlib import aclosing, closing
from pathlib import Path

from kvstore.client import Client
from kvstore.common import levels
from kvstore.store.state.mvcc.store import MvccStore
from tests.e2e.upgrades.samples.load import LIFETIME
from tests.support.cluster import Member
from tests.support.waiting import WAIT_SECONDS

TOPICS = b"kvstore/topics/"


def flushed_revision(member: Member) -> int:
    """Return the revision of a stopped member's store, without the log. The member's files stay as they are."""
    (state,) = member.data_dir.glob("state*")
    with tempfile.TemporaryDirectory() as folder:
        copy = shutil.copytree(state, Path(folder, "state"))
        with closing(MvccStore.open(copy)) as store:
            return store.current_revision


def check_serves(member: Member, loads: list[dict], *, has_jumped: bool = False) -> None:
    """Check that the member has exactly the keys and tasks of these runs of the load."""
    asyncio.run(_check_serves(member, loads, has_jumped))


def finish_work(member: Member, loads: list[dict]) -> None:
    """Check that the group and the messages that each run of the load has left can be completed."""
    for load in loads:
        if load["tasks"]:
            asyncio.run(_finish_work(member, load["name"], load["unread"]))


async def _check_serves(member: Member, loads: list[dict], has_jumped: bool) -> None:
    async with Client(member.client_url, timeout=WAIT_SECONDS) as client:
        assert await client.feature_level() >= levels.FLOOR
        everything = await client.get("", prefix=True)
        revision = everything.header.revision
        assert revision > 10**14 if has_jumped else revision == loads[-1]["revision"]
        keys = {
            kv.key.decode(): {"value": kv.value.decode(), "revision": kv.mod_revision, "lease": kv.lease}
            for kv in everything.kvs
            if not kv.key.startswith(TOPICS)
        }
        assert keys == {key: written for load in loads for key, written in load["keys"].items()}

        for key, written in keys.items():
            if written["lease"]:
                lease = await client.lease_time_to_live(written["lease"], keys=True)
                assert (lease.granted_ttl, list(lease.keys)) == (LIFETIME, [key.encode()])
        expiring = [key for key, written in keys.items() if not written["lease"] and await client.ttl(key)]
        assert expiring == [key for load in loads for key in load["ttls"]]

        tasks = {}
        for load in loads:
            for queue in ("work", "later"):
                page, _ = await client.tasks.find(f"{load['name']}-{queue}")
                for listed in page:
                    task = await client.tasks.get(listed.id)
                    tasks[task.id] = {"state": task.state, "result": task.result.decode(), "error": task.error}
        assert tasks == {id_: outcome for load in loads for id_, outcome in load["tasks"].items()}


async def _finish_work(member: Member, name: str, unread: list[str]) -> None:
    async with asyncio.timeout(WAIT_SECONDS), Client(member.client_url, timeout=WAIT_SECONDS) as client:
        worker = await client.lease_grant(600)
        stream = client.tasks.work(worker.id, [f"{name}-later"], 1)
        async with aclosing(attempt async for response in stream for attempt in response.attempts) as attempts:
            for id_ in (f"{name}/unfinished-1", f"{name}/unfinished-final"):
                attempt = await anext(attempts)
                assert attempt.task.id == id_
                assert (await client.tasks.complete(id_, attempt.token)).completed

        async with client.consume(name, topic=name) as consumer:
            messages = aiter(consumer)
            for value in unread:
                message = await anext(messages)
                assert message.value == value.encode()
                assert await consumer.done(message)
