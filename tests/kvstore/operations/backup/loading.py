"""Loads snapshot files into stores, and reads what a store holds."""

from pathlib import Path

from kvstore.operations.backup.etcd.bbolt.reader import BboltReader
from kvstore.operations.backup.etcd.load import Loaded, load
from kvstore.pb import rpc_pb2 as pb
from kvstore.store.state.mvcc.reads.range import range_
from kvstore.store.state.mvcc.store import MvccStore


def load_file(path: Path, store: MvccStore, bump: int = 0) -> Loaded:
    size = path.stat().st_size
    with BboltReader(path, size - size % 512) as reader:
        return load(reader, store, bump, lambda _: None)


async def shown(store: MvccStore, revision: int) -> bytes:
    return b"".join((await range_(store, pb.RangeRequest(key=b"\0", range_end=b"\0", revision=revision))).kvs)


def load_into_folder(path: Path, folder: Path) -> None:
    store = MvccStore.open(folder)
    size = path.stat().st_size
    try:
        with BboltReader(path, size - size % 512) as reader:
            load(reader, store, 0, lambda _: None)
    finally:
        store.close()
