"""Tests which members' state may replace that of a member that is being repaired."""

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvstore.errors import TIMEOUT, KvError
from kvstore.pb.rpc_pb2 import HashKVResponse
from kvstore.store.data.repair import NO_MAJORITY, Repair
from kvstore.store.membership.leader_calls import CONFIRM_COPY
from kvstore.store.state.cluster.members import MemberRecord
from tests.kvstore.store.data.snapshot_support import Side

OWN = 9


@pytest.fixture
async def side(tmp_path: Path) -> Side:
    side = Side(tmp_path / "data")
    await side.fill(range(300), size=300)
    await side.store.flush()
    await side.close()
    return side


async def sources(side: Side, voters: list[int], hashes: dict[int, int | None]) -> list[int]:
    """`hashes` has the hash of each other member, or None if it is down. Returns [] if the repair must wait."""

    async def ask(member: int, method: str, request: bytes, timeout: float) -> bytes:
        if hashes[member] is None:
            raise TIMEOUT.fresh()
        if method == CONFIRM_COPY:
            return b""
        return HashKVResponse(hash=hashes[member], hash_revision=5).SerializeToString()

    repair = Repair(
        config=SimpleNamespace(data_dir=side.path),
        identity=SimpleNamespace(node_id=OWN),
        options=side.store.options,
        channel_factory=None,
        first_log_index=None,
    )
    members = [MemberRecord(id=member, peer_urls=(), is_learner=member not in voters) for member in [*hashes, OWN]]
    try:
        return await repair._find_sources(ask, members)
    except KvError as error:
        if error != NO_MAJORITY:
            raise
        return []


@pytest.mark.parametrize(
    ("voters", "hashes", "expected"),
    [
        ([1], {1: 7}, []),
        ([1], {1: 7, 2: 8}, []),
        ([1], {1: 7, 2: None}, []),
        ([2], {1: 7, 2: 7}, [2, 1]),
        ([1], {1: 7, 2: 8, 3: 8}, []),
        ([OWN], {1: 7, 2: 7}, []),
        ([1, 2, OWN], {1: 7, 2: 7}, [1, 2]),
        ([1, 2, OWN], {1: 7, 2: None, 3: 7}, []),
        ([1, 2, OWN], {1: 7, 2: 7, 3: 8}, []),
        ([1, 2, OWN], {1: 7, 2: 7, 3: 7}, [1, 2, 3]),
    ],
)
async def test_readable_store_yields_only_to_a_majority_of_the_voters_and_of_all(
    side, voters, hashes, expected
) -> None:
    assert await sources(side, voters, hashes) == expected


@pytest.mark.parametrize("damage", ["file", "block", "folder"])
async def test_unreadable_store_yields_to_a_sole_voter_but_not_to_a_minority(side: Side, damage: str) -> None:
    table = max(side.folders.current.glob("*.sst"), key=lambda path: path.stat().st_size)
    content = bytearray(table.read_bytes())
    if damage == "folder":
        shutil.rmtree(side.folders.current)
    else:
        content[len(content) // 4] ^= 0xFF
        table.write_bytes(content if damage == "block" else bytes(len(content)))
    assert await sources(side, [1], {1: 7}) == [1]
    assert await sources(side, [1, 2, OWN], {1: 7, 2: None}) == []
