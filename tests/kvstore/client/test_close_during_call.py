"""Closing a client makes its pending calls raise an error that their callers can handle."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from kvstore.client import Client, errors, txn
from kvstore.embedded import Member
from tests.support.waiting import until

CLOSED = "the client was closed"


class Relay:
    """A TCP proxy that forwards requests to a member until one contains "unanswered", and then drops them."""

    def __init__(self, member: str) -> None:
        self.member = member
        self.address = ""
        self.dropped = asyncio.Event()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        host, port = self.member.split(":")
        responses, requests = await asyncio.open_connection(host, port)
        await asyncio.gather(self._copy(reader, requests), self._copy(responses, writer), return_exceptions=True)

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(1 << 16):
                if b"unanswered" in data:
                    self.dropped.set()
                if not self.dropped.is_set():
                    writer.write(data)
        finally:
            writer.close()


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with Member() as member:
        yield member.address


@pytest.fixture
async def relay(address: str) -> AsyncIterator[Relay]:
    relay = Relay(address)
    async with await asyncio.start_server(relay.serve, "127.0.0.1", 0) as server:
        relay.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        yield relay


async def close_during(client: Client, relay: Relay, call: Any) -> BaseException | None:
    waiting: asyncio.Future[Any] = asyncio.ensure_future(call)
    await relay.dropped.wait()
    await client.close()
    await asyncio.wait([waiting], timeout=10)
    assert waiting.done()
    assert not waiting.cancelled()
    return waiting.exception()


@pytest.mark.parametrize("kind", ["consume", "subscribe"])
async def test_closing_the_client_fails_a_pending_done_call_with_session_expired(relay: Relay, kind: str) -> None:
    client = Client(relay.address, timeout=3600)
    await client.publish(kind, "1")
    async with getattr(client, kind)(kind, topic=kind) as reader:
        message = await anext(aiter(reader))
        error = await close_during(client, relay, reader.done(message, [txn.put("unanswered", "")]))
    assert isinstance(error, errors.SessionExpired)
    assert error.message == CLOSED


@pytest.mark.parametrize("is_write", [False, True])
@pytest.mark.parametrize("is_connected", [False, True])
async def test_pending_call_raises_unavailable_on_close(relay: Relay, is_write: bool, is_connected: bool) -> None:
    client = Client(relay.address, timeout=3600)
    if is_connected:
        await client.put("connected", "")
    error = await close_during(client, relay, client.put("unanswered", "") if is_write else client.get("unanswered"))
    assert isinstance(error, errors.Unavailable)
    assert CLOSED in error.message
    assert error.outcome_unknown == is_write


async def test_open_stream_raises_unavailable_on_close(address: str) -> None:
    client = Client(address)
    changes = aiter(client.follow("followed"))
    await anext(changes)  # the stream has caught up
    waiting = asyncio.ensure_future(anext(changes))
    await client.get("followed")
    await client.close()
    await asyncio.wait([waiting], timeout=10)
    assert not waiting.cancelled()
    assert isinstance(waiting.exception(), errors.Unavailable)


async def test_waiting_for_a_lock_raises_session_expired_on_close(address: str) -> None:
    client = Client(address)
    async with Client(address) as holder, holder.lock("held"):
        waiting = asyncio.ensure_future(client.lock("held").__aenter__())
        await until(lambda: any(watch._created.is_set() for watch in client._watches._watches))
        await client.close()
        with pytest.raises(errors.SessionExpired, match=CLOSED):
            await waiting
