"""Runs each way of the reading guide on three members, and checks that it reaches the guide's stops in their order."""

import asyncio
import re
import sys
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from kvstore.client import Client
from kvstore.tasks import App, current
from kvstore.tasks.workflows import step
from tests.kvstore.tasks.workers import working
from tests.sim.costs.cluster import simulate
from tests.support.builds import ROOT

pytestmark = pytest.mark.plain_only("a profiler does not see compiled functions")

GUIDE = ROOT / "docs/internals/reading-guide.md"
# A stop begins like this: 1. Leader, [`KvService.put`](../../kvstore/services/kv.py).
STOP = re.compile(r"(\w+), \[`([\w.]+)`\]\((.+?)\)")
QUIET_SECONDS = 0.02  # enough for all members to finish an entry


class Stop(NamedTuple):
    role: str
    function: str
    file: Path


def stops_by_heading():
    sections = {}
    for section in re.split(r"(?m)^#+ ", GUIDE.read_text())[1:]:
        heading, _, text = section.partition("\n")
        for item in re.findall(r"(?m)^\d+\. (.*)", text):
            role, function, link = STOP.match(item).groups()
            sections.setdefault(heading, []).append(Stop(role, function, (GUIDE.parent / link).resolve()))
    return sections


@contextmanager
def recording(cluster, calls):
    """Add each call of a function to `calls`, with the role that its process had at the start."""
    roles = {member.process: "Leader" if member.leads else "Follower" for member in cluster.members}
    frames = set()  # a coroutine that resumes is reported again, but is no new call

    def on_event(frame, event, _):
        if event == "call" and frame not in frames:
            frames.add(frame)
            calls.append((roles.get(cluster.loop.current, "Client"), frame.f_code))

    sys.setprofile(on_event)
    try:
        yield
    finally:
        sys.setprofile(None)


# Each way prepares, and then does inside `with record()` what the guide describes.


async def put(cluster, record, retry_writes=True, ignore_lease=False):
    async with Client(cluster.leader.address, retry_writes=retry_writes) as client:
        await client.put("color", "green")
        await asyncio.sleep(QUIET_SECONDS)
        with record():
            await client.put("color", "blue", ignore_lease=ignore_lease)
            await asyncio.sleep(QUIET_SECONDS)


async def read(cluster, record):
    async with Client(cluster.leader.address) as client:
        await client.put("color", "green")
        await asyncio.sleep(QUIET_SECONDS)
        with record():
            assert (await client.get("color")).value == b"green"


async def watch(cluster, record):
    async with Client(cluster.leader.address) as client:
        first = await client.put("color", "green")
        with record():
            async with client.watch("color", start_revision=first.header.revision) as watching:
                events = watching.events()
                assert (await anext(events)).kv.value == b"green"
                await client.put("color", "blue")
                assert (await anext(events)).kv.value == b"blue"


async def history(cluster, record):
    async with Client(cluster.leader.address) as client:
        with record():
            await client.put("color", "green")
            assert len([change async for change in client.history("color")]) == 1


async def election(cluster, record):
    leader = cluster.leader
    async with Client([member.address for member in cluster.members if member is not leader]) as client:
        await client.put("color", "green")
        with record():
            leader.kill(power=False)
            await client.put("color", "blue")


async def task(cluster, record):
    app = App(cluster.leader.address)

    @app.task(name="paint")
    async def paint():
        current().put("color", "green")

    async with app, working(app):
        await (await app.submit(paint)).result()
        with record():
            await (await app.submit(paint)).result()


async def message(cluster, record):
    async with Client(cluster.leader.address) as client, client.consume("painters", topic="colors") as consumer:
        await asyncio.sleep(QUIET_SECONDS)
        with record():
            await client.publish("colors", "green")
            await consumer.done(await anext(aiter(consumer)))


async def workflow_step(cluster, record):
    app = App(cluster.leader.address)

    async def paint():
        current().put("color", "green")

    @app.workflow(name="renovate")
    async def renovate():
        await step(paint)

    async with app, working(app):
        with record():
            await (await app.submit(renovate)).result()


WAYS = {
    "A put": [put, partial(put, retry_writes=False)],  # with and without an idempotency key
    "The general path": [partial(put, ignore_lease=True), partial(put, ignore_lease=True, retry_writes=False)],
    "A linearizable read": [read],
    "A watch event": [watch],
    "A query of the history": [history],
    "The loss of the leader": [election],
    "A task": [task],
    "A message": [message],
    "A workflow step": [workflow_step],
}


def calls_of(way):
    calls = []
    simulate(lambda cluster: way(cluster, partial(recording, cluster, calls)))
    files = {name: Path(name).resolve() for name in {code.co_filename for _, code in calls}}
    return [Stop(role, code.co_qualname, files[code.co_filename]) for role, code in calls]


def test_each_section_with_stops_has_a_way():
    assert list(stops_by_heading()) == list(WAYS)


def test_classes_have_the_members_that_the_guide_names():
    sources = [file.read_text() for package in ("kvstore", "raft") for file in (ROOT / package).rglob("*.py")]
    for name, member in re.findall(r"`([A-Z]\w+)\.(\w+)`", GUIDE.read_text()):
        pattern = re.compile(rf"(?ms)^class {name}\b.*(def |self\.){member}\b")
        assert any(map(pattern.search, sources)), f"{name}.{member}"


@pytest.mark.parametrize("heading", WAYS)
def test_way_reaches_the_stops_in_the_order_of_the_guide(heading):
    for way in WAYS[heading]:
        calls = calls_of(way)
        position = 0
        for number, stop in enumerate(stops_by_heading()[heading], 1):
            name = f"{heading}, stop {number} ({stop.role}, {stop.function})"
            if stop not in calls:
                pytest.fail(f"{name} is not reached")
            if stop not in calls[position:]:
                pytest.fail(f"{name} is reached only before the previous stop")
            position = calls.index(stop, position) + 1
