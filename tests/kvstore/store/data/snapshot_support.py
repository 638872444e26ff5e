"""Stores that send and receive snapshots without a network."""

from collections.abc import Iterable
from pathlib import Path
from typing import final

from google.protobuf.message import Message

from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.store.data.folders import StateFolders
from kvstore.store.data.snapshots.snapshots import FolderWriter, Snapshots, configuration_of
from kvstore.store.state.cluster.members import ClusterTable, MemberRecord
from kvstore.store.state.mvcc.slices import in_thread
from kvstore.store.state.mvcc.store import StoreOptions
from raft.snapshot import ReceivedSnapshot, SnapshotReader
from raft.types import SnapshotMeta
from tests.kvstore.store.state.support import MEMBER, State

MEMBERS = [MemberRecord(id=number, name=f"m{number}", peer_urls=(f"http://m{number}:2380",)) for number in (5, 6, 7)]


@final
class Side:
    """The sender or receiver of a snapshot: a data directory with its store and its snapshots."""

    def __init__(self, path: Path, options: StoreOptions | None = None) -> None:
        path.mkdir()
        self.path = path
        self.folders = StateFolders(path)
        self.state = State(self.folders.open_current(), options=options)
        self.store = self.state.store
        self.cluster = ClusterTable(self.store)
        self.cluster.bootstrap(MEMBERS)
        self.snapshots = Snapshots(self.store, self.folders, self.cluster.cluster_id, member_id=hash(path))

    async def fill(self, keys: Iterable[int], size: int = 10) -> None:
        for key in keys:
            await self.apply(put(b"k%d" % key, b"%d" % key * size))

    async def apply(self, *requests: Message) -> None:
        seen = self.store.seen.get(MEMBER, (0, 0))[1]  # installing a snapshot may have changed the last sequence number
        self.state.sequence = max(self.state.sequence, seen)
        await self.state.apply(*requests)

    def names(self) -> list[str]:
        return sorted(entry.name for entry in self.path.iterdir())

    async def close(self) -> None:
        await self.snapshots.stop()
        self.store.close()


def meta_of(reader: SnapshotReader, side: Side) -> SnapshotMeta:
    configuration, context = configuration_of(side.store)
    return SnapshotMeta(reader.index, reader.term, configuration, context)


async def copy(reader: SnapshotReader, writer: FolderWriter, meta: SnapshotMeta, piece: int = 4096) -> None:
    """Copy a snapshot piece by piece, as the sending and receiving Raft nodes do."""

    def work() -> None:
        here = writer.begin(meta, reader.files)
        for file in reader.files:
            for offset in range(here[file.name], file.size, piece):
                size = min(piece, file.size - offset)
                writer.write(file.name, offset, reader.read(file.name, offset, size))
        writer.finish()

    await in_thread(work)


async def transfer(sender: Side, receiver: Side) -> int:
    """Take, copy and install a snapshot. Returns its index."""
    reader = await sender.snapshots.take()
    try:
        meta = meta_of(reader, sender)
        writer = receiver.snapshots.incoming()
        await copy(reader, writer, meta)
    finally:
        reader.close()
    await receiver.snapshots.install(ReceivedSnapshot(meta, writer))
    return meta.index


def put(key: bytes, value: bytes = b"v") -> PutRequest:
    return PutRequest(key=key, value=value)
