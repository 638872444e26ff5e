"""Tests fetching a state from several members at once: they share the common files, and a failed source is replaced."""

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, final

import pytest

from kvstore.errors import TIMEOUT_CONNECTION_LOST, KvError
from kvstore.pb.peer_pb2 import ReadStateRequest, ReadStateResponse
from kvstore.server.data.fetching import NO_SOURCE, begin_in_folder, fetch
from kvstore.server.data.sharing import StateSource
from kvstore.server.members.leader_calls import OPEN_STATE, READ_STATE
from kvstore.server.members.traffic import PeerTraffic
from raft.snapshot import ReceivedSnapshot
from raft.transport.snapshot_codec import Piece, decode_piece, encode_piece
from tests.kvstore.server.snapshot_support import Side, transfer
from tests.kvstore.state.support import state_hash

FIRST = 5
SECOND = 6
STRANGER = 7
NEW = 8


@final
class Sources:
    """Members that serve their states. `given` counts the bytes that each member has sent."""

    def __init__(self, sides: dict[int, Side]) -> None:
        self.given: Counter[int] = Counter()
        self.answers: dict[int, dict[str, Callable[[bytes], Awaitable[bytes]]]] = {}
        self.sources: list[StateSource] = []
        self.traffic: dict[int, PeerTraffic] = {}
        for member, side in sides.items():
            config = SimpleNamespace(snapshot_bytes_per_second=0)
            replica: Any = SimpleNamespace(
                member_id=member, config=config, node=SimpleNamespace(term=1), linearizable=self._at_once
            )
            calls: Any = SimpleNamespace(methods=self.answers.setdefault(member, {}))
            self.traffic[member] = PeerTraffic(SimpleNamespace())
            self.sources.append(StateSource(replica, calls, side.snapshots, self.traffic[member]))

    async def _at_once(self) -> None:
        pass

    async def ask(self, member: int, method: str, request: bytes, timeout: float) -> bytes:
        answer = await self.answers[member][method](request)
        if method == READ_STATE and answer:
            self.given[member] += len(decode_piece(ReadStateResponse.FromString(answer).piece).data)
        return answer

    def break_after(self, member: int, pieces: int) -> None:
        """Make the member unreachable after it has sent this number of pieces."""
        read = self.answers[member][READ_STATE]
        left = pieces

        async def lost(request: bytes) -> bytes:
            nonlocal left
            left -= 1
            if left < 0:
                raise TIMEOUT_CONNECTION_LOST.fresh()
            return await read(request)

        self.answers[member][READ_STATE] = lost


@pytest.fixture
async def sides(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[dict[int, Side]]:
    """FIRST and SECOND share a large file. STRANGER has the same rows, but in different files."""
    monkeypatch.setattr("kvstore.server.data.transfer.TRIES", 1)
    made = {member: Side(tmp_path / str(member)) for member in (FIRST, SECOND, STRANGER)}
    for member in (FIRST, STRANGER):
        await made[member].fill(range(300), size=500)
    await transfer(made[FIRST], made[SECOND])
    for side in made.values():
        await side.fill(range(300, 310))
    yield made
    for side in made.values():
        await side.close()


@pytest.fixture
async def new(tmp_path: Path) -> AsyncIterator[Side]:
    side = Side(tmp_path / "new")
    yield side
    await side.close()


async def take(sources: Sources, members: list[int], new: Side) -> None:
    writer = new.snapshots.incoming()
    meta = await fetch(sources.ask, NEW, members, begin_in_folder(writer))
    await new.snapshots.install(ReceivedSnapshot(meta, writer))
    for source in sources.sources:
        source.stop()


async def test_files_that_two_members_share_are_fetched_from_both(sides: dict[int, Side], new: Side) -> None:
    sources = Sources(sides)
    await take(sources, [FIRST, STRANGER, SECOND], new)
    assert state_hash(new.store) == state_hash(sides[FIRST].store)
    assert sources.given[SECOND] > sources.given[FIRST] > 0
    assert sources.given[STRANGER] == 0


async def test_second_source_takes_over_without_resending_received_data(sides: dict[int, Side], new: Side) -> None:
    sources = Sources(sides)
    sources.break_after(FIRST, 4)
    size = sum([path.stat().st_size for path in sides[SECOND].folders.current.glob("*.sst")])
    await take(sources, [FIRST, SECOND], new)
    found = {member: traffic.snapshots["send", NEW] for member, traffic in sources.traffic.items()}
    assert [(sum(found[one].seconds.counts), found[one].failures) for one in (FIRST, SECOND)] == [(0, 1), (1, 0)]
    assert not any(one.under_way for one in found.values())
    assert state_hash(new.store) == state_hash(sides[SECOND].store)
    assert sources.given[SECOND] < 1.5 * size


async def test_corrupt_file_from_a_secondary_source_is_fetched_again_from_the_first(
    sides: dict[int, Side], new: Side
) -> None:
    sources = Sources(sides)
    read = sources.answers[SECOND][READ_STATE]

    async def damaged(request: bytes) -> bytes:
        piece = decode_piece(ReadStateResponse.FromString(await read(request)).piece)
        data = bytes([piece.data[0] ^ 1]) + piece.data[1:]
        wrong = encode_piece(Piece(piece.file, piece.offset, data))
        return ReadStateResponse(piece=wrong).SerializeToString()

    sources.answers[SECOND][READ_STATE] = damaged
    await take(sources, [FIRST, SECOND], new)
    assert sources.given[SECOND] > 0
    assert state_hash(new.store) == state_hash(sides[FIRST].store)


async def test_fetch_fails_if_all_sources_are_unreachable(sides: dict[int, Side], new: Side) -> None:
    sources = Sources(sides)
    for member in (FIRST, SECOND):
        sources.break_after(member, 0)
    with pytest.raises(KvError) as raised:
        await take(sources, [FIRST, SECOND], new)
    assert raised.value == NO_SOURCE
    for source in sources.sources:
        source.stop()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["../CURRENT", "CURRENT", "/etc/passwd", "1.sst/..", "1.sst\n", "MANIFEST-000005"])
async def test_only_immutable_store_files_can_be_requested_by_name(sides: dict[int, Side], name: str) -> None:
    sources = Sources(sides)
    request = ReadStateRequest(name=name, size=12).SerializeToString()
    with pytest.raises(KvError, match="snapshot file does not exist"):
        await sources.answers[FIRST][READ_STATE](request)
    assert OPEN_STATE in sources.answers[FIRST]
