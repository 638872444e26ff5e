"""Tests that a fetch of another member's state ends in that state or in a clear error, whatever fails meanwhile."""

import errno
import os
from collections import Counter
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, final
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.errors import TIMEOUT_CONNECTION_LOST, KvError
from kvstore.pb.peer_pb2 import OpenStateRequest, ReadStateRequest
from kvstore.store.data.snapshots import sharing, snapshot_reader, snapshot_writer
from kvstore.store.data.snapshots.fetching import begin_in_folder, fetch
from kvstore.store.data.snapshots.snapshots import Snapshots
from kvstore.store.membership.leader_calls import OPEN_STATE, READ_STATE
from kvstore.store.membership.traffic import PeerTraffic
from raft.snapshot import ReceivedSnapshot, SnapshotFailed
from tests.kvstore.store.data.snapshot_support import Side, put
from tests.kvstore.store.state.support import state_hash

FIRST = 5
SECOND = 6
NEW = 8
PIECE_BYTES = 4096
MIDWAY = 12  # this many pieces are more than one file


class Killed(Exception):
    pass


@final
class Members:
    """Two sources with different states, and a new member. `fault` sees each piece of FIRST from MIDWAY on."""

    def __init__(self, path: Path) -> None:
        self.sides = {member: Side(path / str(member)) for member in (FIRST, SECOND, NEW)}
        self.new = self.sides[NEW]
        self.pieces: Counter[int] = Counter()  # by source
        self.requests: list[ReadStateRequest] = []
        self.fault: Callable[[bytes], bytes] = bytes
        self.methods: dict[int, dict[str, Any]] = {FIRST: {}, SECOND: {}}
        self.traffic = {member: PeerTraffic(SimpleNamespace()) for member in self.methods}
        self.sources = {member: self.start_source(member) for member in self.methods}

    def start_source(self, member: int) -> sharing.StateSource:
        config = SimpleNamespace(snapshot_bytes_per_second=0)
        replica = Mock(member_id=member, config=config, node=SimpleNamespace(term=1), linearizable=AsyncMock())
        replica.store = self.sides[member].store
        calls = Mock(methods=self.methods[member])
        return sharing.StateSource(replica, calls, self.sides[member].snapshots, self.traffic[member])

    async def ask(self, member: int, method: str, request: bytes, timeout: float = 0) -> bytes:
        response: bytes = await self.methods[member][method](request)
        if method != READ_STATE or not response:
            return response
        self.requests.append(ReadStateRequest.FromString(request))
        self.pieces[member] += 1
        return self.fault(response) if member == FIRST and self.pieces[FIRST] >= MIDWAY else response

    async def copy(self, *sources: int) -> None:
        writer = self.new.snapshots.incoming()
        meta = await fetch(self.ask, NEW, list(sources), begin_in_folder(writer))
        await self.new.snapshots.install(ReceivedSnapshot(meta, writer))

    def has_state_of(self, member: int) -> bool:
        return state_hash(self.new.store) == state_hash(self.sides[member].store)


@pytest.fixture
async def members(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Members]:
    monkeypatch.setattr("kvstore.store.data.snapshots.transfer.RETRY_SECONDS", 0)
    monkeypatch.setattr(sharing, "PIECE_BYTES", PIECE_BYTES)
    members = Members(tmp_path)
    for member in (FIRST, SECOND):  # their files have the same names and sizes
        for number in range(3):
            await members.sides[member].apply(put(b"%d" % number, os.urandom(6 * PIECE_BYTES)))
            await members.sides[member].store.flush()
    yield members
    for source in members.sources.values():
        source.stop()
    for side in members.sides.values():
        await side.close()


def flip(response: bytes, at: int = -1) -> bytes:
    flipped = bytearray(response)
    flipped[at] ^= 1
    return bytes(flipped)


@pytest.mark.parametrize("at", [0, 1, 9, 10, -1])
async def test_piece_with_a_flipped_byte_is_requested_again(members: Members, at: int) -> None:
    members.fault = lambda response: flip(response, at) if members.pieces[FIRST] == MIDWAY else response
    await members.copy(FIRST, SECOND)
    assert members.has_state_of(FIRST)
    assert members.requests.count(members.requests[MIDWAY - 1]) == 2
    assert not members.pieces[SECOND]


async def test_source_that_keeps_flipping_bytes_is_given_up(members: Members) -> None:
    members.fault = flip
    with pytest.raises(SnapshotFailed, match="corrupted in transit"):
        await members.copy(FIRST)
    await members.copy(FIRST, SECOND)
    assert members.has_state_of(SECOND)


async def test_next_source_replaces_a_killed_one(members: Members) -> None:
    members.fault = Mock(side_effect=TIMEOUT_CONNECTION_LOST.fresh())
    await members.copy(FIRST, SECOND)
    assert members.has_state_of(SECOND)

    members.sources[FIRST].stop()
    sent = [traffic.snapshots["send", NEW] for traffic in members.traffic.values()]
    assert [(sum(metrics.seconds.counts), metrics.failures) for metrics in sent] == [(0, 1), (1, 0)]
    assert not any(metrics.under_way for metrics in sent)


async def test_killed_receiver_keeps_its_complete_files_for_a_newer_snapshot(members: Members) -> None:
    new = members.new
    members.fault = Mock(side_effect=Killed)
    for _ in range(sharing.OPEN_MAX + 1):
        with pytest.raises(Killed):
            await members.copy(FIRST)
    complete = {path.name for path in new.path.glob("*.part/*") if path.stat().st_size and not path.suffix}
    assert complete

    await members.sides[FIRST].fill(range(3))
    new.folders.remove_orphans()
    new.snapshots = Snapshots(new.store, new.folders, new.cluster.cluster_id, member_id=2)
    members.fault = bytes
    members.requests.clear()
    await members.copy(FIRST)
    assert members.has_state_of(FIRST)
    assert complete.isdisjoint(request.file_id for request in members.requests)


@pytest.mark.parametrize("call", ["write_behind", "sync_file"])
async def test_disk_that_fills_up_midway_is_freed_and_named_in_the_error(members: Members, call: str) -> None:
    full = Mock(side_effect=OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)))
    with pytest.MonkeyPatch.context() as patch:
        members.fault = lambda response: patch.setattr(snapshot_writer, call, full) or response
        with pytest.raises(OSError, match="No space left"):
            await members.copy(FIRST)
    assert members.new.names() == ["CURRENT", "state-0"]

    members.fault = bytes
    await members.copy(FIRST)
    assert members.has_state_of(FIRST)


@pytest.mark.parametrize("step", ["begin", "write"])
async def test_receiver_that_fails_releases_its_source_and_tries_no_other(members: Members, step: str) -> None:
    setattr(members.new.snapshots.incoming(), step, Mock(side_effect=SnapshotFailed("bad disk")))
    with pytest.raises(SnapshotFailed, match="bad disk"):
        await members.copy(FIRST, SECOND)
    assert not members.traffic[SECOND].snapshots
    assert members.traffic[FIRST].snapshots["send", NEW].failures == 1
    await members.sides[FIRST].snapshots.stop()
    assert members.sides[FIRST].names() == ["CURRENT", "state-0"]


@pytest.mark.parametrize("suffix", ["CURRENT", ".sst"])
async def test_next_source_replaces_one_with_a_corrupt_file(members: Members, monkeypatch, suffix: str) -> None:
    read = snapshot_reader.FolderReader.read

    def read_zeros(reader: snapshot_reader.FolderReader, name: str, offset: int, size: int) -> bytes:
        is_corrupt = name.endswith(suffix) and not members.traffic[SECOND].snapshots
        return bytes(size) if is_corrupt else read(reader, name, offset, size)

    monkeypatch.setattr(snapshot_reader.FolderReader, "read", read_zeros)
    await members.copy(FIRST, SECOND)
    assert members.has_state_of(SECOND)


async def test_piece_of_another_frozen_copy_with_the_same_number_is_refused(members: Members) -> None:
    """A restarted source numbers its frozen copies from 1 again."""
    await members.copy(FIRST)
    await members.ask(SECOND, OPEN_STATE, OpenStateRequest(accepts_tags=True).SerializeToString())
    with pytest.raises(KvError, match="snapshot file does not exist"):
        await members.ask(SECOND, READ_STATE, members.requests[0].SerializeToString())
