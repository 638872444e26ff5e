"""Partially received requests share one memory budget, whatever their protocol."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from kvstore.common.memory_budget import Backlog, ResponseBudget
from kvstore.errors import UPLOAD_DROPPED, KvError
from kvstore.operations.gateway.json.memory import next_chunk
from kvstore.operations.gateway.json.rpc import Gateway
from kvstore.pb import rpc_pb2 as pb
from kvstore.rpc import ServerOptions, make_server
from kvstore.rpc.server.http1 import Http1Handover, Http1Listener
from tests.kvstore.rpc import raw
from tests.kvstore.store.services import member as fake
from tests.kvstore.store.services.stubs import Peer
from tests.support.channels import make_channel
from tests.support.waiting import until

SIZE = 100_000
LIMIT = 250_000  # two uploads fit
PUT = raw.message(pb.PutRequest(key=b"k", value=bytes(SIZE)).SerializeToString())
JSON = b'{"key":"aw==","value":"' + b"A" * SIZE + b'"}'
DROPPED = b"incomplete requests have used up"


def grpc(method: bytes, body: bytes) -> bytes:
    head = [(name, b"/etcdserverpb." + method if name == b":path" else value) for name, value in raw.REQUEST]
    frames = [raw.data(1, body[at : at + 16_000], 0) for at in range(0, len(body), 16_000)]
    return raw.PREFACE + raw.frame(raw.SETTINGS) + raw.headers(1, head) + b"".join(frames)


def post(path: bytes, first: bytes = b"") -> bytes:
    body = first + JSON
    return b"POST %s HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%s" % (path, len(body), body[:-1])


UPGRADE = (
    b"GET /v3/watch HTTP/1.1\r\nHost: x\r\nConnection: upgrade\r\nUpgrade: websocket\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)
STALLED = {
    "hot call": grpc(b"KV/Put", PUT[:-1]),
    "hot call without its end": grpc(b"KV/Put", PUT),
    "hot stream": grpc(b"Watch/Watch", PUT[:-1]),
    "generated": grpc(b"KV/RangeStream", PUT[:-1]),
    "generated without its end": grpc(b"KV/RangeStream", PUT),
    "post": post(b"/v3/kv/put"),
    "post of a stream": post(b"/v3/watch"),
    "post of a second message": post(b"/v3/watch", b'{"create_request":{"key":"aw=="}}'),
    "websocket": b"\x81\xff" + len(JSON).to_bytes(8, "big") + bytes(4) + JSON[:-1],
}


class Member:
    def __init__(self, budget: ResponseBudget, peer: Peer, grpc_url: str, http_url: str) -> None:
        self.budget = budget
        self.peer = peer
        self.writers: list[asyncio.StreamWriter] = []
        self._urls = grpc_url, http_url

    async def stall(self, kind: str) -> asyncio.StreamReader:
        """Send an incomplete upload, and wait until the member has buffered it."""
        sent = STALLED[kind]
        before = set(self.budget.backlogs)
        url = self._urls[not sent.startswith(raw.PREFACE)]
        reader, writer = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]))
        self.writers.append(writer)
        if kind == "websocket":
            writer.write(UPGRADE)
            await reader.readuntil(b"\r\n\r\n")
        writer.write(sent)
        await until(lambda: any(one.size >= SIZE for one in self.budget.backlogs.keys() - before))
        return reader


@pytest.fixture
async def member(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Member]:
    budget = ResponseBudget(LIMIT)
    monkeypatch.setattr(fake, "make_server", partial(make_server, ServerOptions(uploads=budget)))
    async with fake.RunningMember(tmp_path / "state", "native") as running, make_channel(running.url) as channel:
        handover = Http1Handover(Gateway(running.local, 1 << 20), uploads=budget)
        listener = Http1Listener(handover)
        [url] = await listener.start(["http://127.0.0.1:0"])
        made = Member(budget, Peer(running.server, channel), running.url, url)
        yield made
        for writer in made.writers:
            writer.transport.abort()
        await until(lambda: not budget.used and not budget.backlogs)
        listener.close()
        await handover.stop(0)


@pytest.mark.parametrize("kind", STALLED)
async def test_oldest_stalled_upload_is_dropped_when_the_budget_is_full(member: Member, kind: str) -> None:
    oldest, *_ = [await member.stall(kind) for _ in range(3)]
    assert member.budget.dropped == 1
    assert member.budget.used <= LIMIT
    async with asyncio.timeout(60):
        if kind == "websocket":
            assert await oldest.read() == b""
        else:
            await oldest.readuntil(DROPPED)
    await member.peer.put(b"small", b"v")
    assert member.budget.dropped == 1
    await member.peer.put(b"large", bytes(2 * LIMIT))
    await until(lambda: not member.budget.used)


async def test_finishing_or_resetting_an_upload_releases_its_memory(member: Member) -> None:
    for kind, rest in (
        ("post", JSON[-1:]),
        ("websocket", JSON[-1:]),
        ("hot call", raw.data(1, PUT[-1:])),
        ("hot call", raw.data(1, b"")),
        ("hot stream", raw.data(1, PUT[-1:], 0)),
        ("generated", raw.data(1, PUT[-1:])),
        ("generated", raw.frame(raw.RST, 0, 1, raw.CANCEL.to_bytes(4, "big"))),
    ):
        await member.stall(kind)
        member.writers[-1].write(rest)
        await until(lambda: not member.budget.used)
    assert not member.budget.dropped


async def test_chunk_that_arrives_just_after_its_upload_was_dropped_is_refused() -> None:
    budget = ResponseBudget(LIMIT)

    async def chunks() -> AsyncIterator[bytes]:
        Backlog(budget, lambda: None).hold(LIMIT)
        yield b"the rest"

    with pytest.raises(KvError) as refused:
        await next_chunk(chunks(), budget, SIZE, lambda: None)
    assert refused.value == UPLOAD_DROPPED
