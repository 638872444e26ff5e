"""Sends the ledger's changes to browsers as server-sent events. It checks no permissions, so add your own login.

Run it with `uvicorn feed:web --timeout-graceful-shutdown 1`, and read it with `new EventSource("/events")`.
"""

import asyncio
import json
import logging
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from accounts import PREFIX
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response, StreamingResponse
from starlette.routing import Route

from kvstore.client import Change, Client
from kvstore.client.errors import ClientError

BACKLOG = 1000  # the changes that may wait for one browser


class Feed:
    """Shares one stream of new changes among all browsers. Each reads only what it has missed from the history."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.queues: set[asyncio.Queue[Change]] = set()

    async def revision(self) -> int:
        return (await self.client.get(PREFIX)).header.revision

    async def run(self, revision: int) -> None:
        while True:
            try:
                async for change in self.client.follow(PREFIX, prefix=True, from_revision=revision):
                    revision = change.revision  # a new stream repeats this revision, and `changes` drops the repeats
                    if isinstance(change, Change):
                        self._broadcast(change)
            except ClientError:
                logging.exception("cannot follow the ledger")
                await asyncio.sleep(1)

    def _broadcast(self, change: Change) -> None:
        for queue in list(self.queues):
            if queue.full():
                self.queues.remove(queue)  # its response ends, and the browser reconnects with its last ID
            else:
                queue.put_nowait(change)

    async def changes(self, offset: tuple[int, int] | None) -> AsyncIterator[Change]:
        """Yield each change after the offset once, or all retained changes if there is no offset."""
        queue: asyncio.Queue[Change] = asyncio.Queue(BACKLOG)
        self.queues.add(queue)  # before the history is read, so that no change falls between the two
        try:
            async for change in self.client.history(PREFIX, prefix=True, after=offset):
                offset = (change.revision, change.sub)
                yield change
            while queue in self.queues:
                change = await queue.get()
                if offset is None or (change.revision, change.sub) > offset:
                    offset = (change.revision, change.sub)
                    yield change
        finally:
            self.queues.discard(queue)


def message(change: Change) -> str:
    kv = change.event.kv
    event = json.loads(kv.value or "null")  # a deletion and an erased event have no value
    data = json.dumps({"key": kv.key.decode(), "event": event})
    return f"id: {change.revision}-{change.sub}\ndata: {data}\n\n"


async def events(request: Request) -> Response:
    offset = None
    if last_id := request.headers.get("Last-Event-ID"):
        match = re.fullmatch(r"([0-9]{1,18})-([0-9]{1,9})", last_id)
        if match is None:
            return PlainTextResponse("Last-Event-ID must be the ID of an event", 400)
        offset = (int(match[1]), int(match[2]))
        if offset[0] > await request.state.feed.revision():
            return PlainTextResponse("Last-Event-ID lies in the future, as after a restore", 409)
    messages = (message(change) async for change in request.state.feed.changes(offset))
    return StreamingResponse(messages, media_type="text/event-stream", headers={"Cache-Control": "no-store"})


@asynccontextmanager
async def lifespan(_: Starlette) -> AsyncIterator[dict[str, Feed]]:
    async with Client() as client, asyncio.TaskGroup() as tasks:
        feed = Feed(client)
        following = tasks.create_task(feed.run(await feed.revision() + 1))
        yield {"feed": feed}
        following.cancel()


web = Starlette(routes=[Route("/events", events)], lifespan=lifespan)
