"""History reads have no gaps or duplicates, even if every stream breaks after a few messages."""

from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvstore.client import CaughtUp, Client, txn
from kvstore.client.history import nanoseconds
from kvstore.operations.services.peers import PeersService
from kvstore.pb import history_pb2_grpc, peer_pb2_grpc
from kvstore.store.state.mvcc.history import log, state
from tests.kvstore.store.services.member import RunningMember
from tests.support.channels import make_channel

MESSAGES = 3


class Breaking:
    """A proxy for a member's History service. Each of its streams breaks after three messages."""

    def __init__(self, stub: Any) -> None:
        self._stub = stub
        self.broken = 0

    def __getattr__(self, method: str) -> Any:
        async def forward(request: Any, context: Any) -> AsyncIterator[Any]:
            left = MESSAGES
            async for answer in getattr(self._stub, method)(request):
                if not left:
                    self.broken += 1
                    await context.abort(grpc.StatusCode.UNAVAILABLE, "gone")
                left -= 1
                yield answer

        return forward


@pytest.fixture
async def breaking(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[Client, Client, Breaking]]:
    """Yield a direct client, a client that connects through the stream-breaking proxy, and the proxy."""
    for module in (log, state):
        monkeypatch.setattr(module, "LIST_EVENTS", 2)
    monkeypatch.setattr("kvstore.store.state.mvcc.reads.search.ROWS_MAX", 2)
    monkeypatch.setattr(state, "_STEP", 2)
    async with RunningMember(tmp_path / "state") as member, make_channel(member.url) as channel:
        server = grpc.aio.server()
        forward = Breaking(history_pb2_grpc.HistoryStub(channel))
        history_pb2_grpc.add_HistoryServicer_to_server(forward, server)  # type: ignore[arg-type]
        peer_pb2_grpc.add_PeersServicer_to_server(
            PeersService(
                member.server.replica,
                member.server.auth,
                member.server.peers,
                member.server.features,
                member.server.clocks,
                member.server.membership,
                member.server.admission,
                member.server.eraser,
                member.server.corruption,
                member.server.backups,
                member.server.shipper,
                member.server.overview,
                top=None,
            ),
            server,
        )
        url = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        async with Client([member.url]) as whole, Client([url]) as client:
            yield whole, client, forward
        await server.stop(None)


async def fill(client: Client) -> None:
    """Commit ten transactions that change three keys each."""
    for number in range(10):
        await client.txn(then=[txn.put(f"k{number}", "1"), txn.put("all", str(number)), txn.put(f"l{number}")])


async def test_history_resumes_broken_streams_in_both_directions(breaking: tuple[Client, Client, Breaking]) -> None:
    whole, client, forward = breaking
    await fill(whole)
    everything = [change async for change in whole.history()]
    assert [(change.revision, change.sub) for change in everything] == [
        (r, sub) for r in range(2, 12) for sub in range(3)
    ]
    assert [change async for change in client.history()] == everything
    assert [change async for change in client.history(backwards=True)] == everything[::-1]
    assert [change async for change in client.history(limit=17)] == everything[:17]
    assert [change async for change in client.history(after=everything[3], limit=15)] == everything[4:19]
    assert [change async for change in client.history(after=everything[20], backwards=True)] == everything[19::-1]
    assert forward.broken > 10


async def test_state_at_and_diff_resume_broken_streams(breaking: tuple[Client, Client, Breaking]) -> None:
    whole, client, forward = breaking
    await fill(whole)
    await whole.compact(11)
    expected = [b"all", *[b"k%d" % number for number in range(8)], *[b"l%d" % number for number in range(8)]]
    past = await client.state_at(revision=9)
    assert (past.revision, [kv.key async for kv in past], past.kvs.more) == (9, expected, False)
    past = await client.state_at("k", prefix=True, revision=9, limit=7)
    assert ([kv.key async for kv in past], past.kvs.more) == (expected[1:8], True)
    found = await client.diff(from_revision=4)
    pairs = [(one.key, one.before, one.after and one.after.value) async for one in found]
    assert [(key, value) for key, _, value in pairs] == [
        (b"all", b"9"),
        *[(b"%b%d" % (letter, number), b"1" * (letter == b"k")) for letter in (b"k", b"l") for number in range(3, 10)],
    ]
    assert (found.from_revision, found.to_revision) == (4, 11)
    assert forward.broken > 6


async def test_follow_resumes_broken_streams(breaking: tuple[Client, Client, Breaking]) -> None:
    whole, client, forward = breaking
    await fill(whole)
    found: list[Any] = []
    async for news in client.follow():
        found.append(news)
        if isinstance(news, CaughtUp):
            await fill(whole)
        elif news.revision == 21 and news.sub == 2:
            break
    assert found.pop(30) == CaughtUp(11)
    assert found == [change async for change in whole.history()]
    assert forward.broken > 5


async def test_datetime_converts_to_nanoseconds_and_must_have_a_time_zone() -> None:
    moment = datetime(2026, 12, 18, 18, 0, 0, 5, tzinfo=UTC)
    assert nanoseconds(moment) == 1_797_616_800_000_005_000
    assert nanoseconds(moment + timedelta(hours=1)) - nanoseconds(moment) == 3600 * 10**9
    with pytest.raises(ValueError, match="no time zone"):
        nanoseconds(datetime(2026, 12, 18))
