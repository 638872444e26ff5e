"""Makes snapshot files for tests."""

from contextlib import aclosing
from pathlib import Path

from kvstore.operations.backup.etcd.save import SnapshotFiles, blobs
from kvstore.store.state.cluster.members import ClusterTable, MemberRecord
from kvstore.store.state.mvcc.store import MvccStore

MEMBERS = [
    MemberRecord(id=0xA1, name="m1", peer_urls=("http://p:1",), client_urls=("http://c:1",)),
    MemberRecord(id=0xB2, peer_urls=("http://p:2", "http://p:3"), is_learner=True),
]


async def save(store: MvccStore, path: Path) -> None:
    """Write the file that a client of Maintenance.Snapshot would get."""
    files = SnapshotFiles(store, ClusterTable(store), path.parent)
    with path.open("wb") as out:
        async with files.file() as spooled, aclosing(blobs(spooled)) as pieces:
            async for blob, _ in pieces:
                out.write(blob)
