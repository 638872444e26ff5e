"""The two ends of loading a snapshot file: reading rows from its buckets (tables), and writing rows to the store."""

from collections.abc import Iterator
from itertools import chain
from typing import Final, final

from google.protobuf.message import DecodeError, Message

from kvstore.operations.backup.etcd.bbolt.reader import BboltError, BboltReader
from kvstore.operations.backup.etcd.file import OnProgress
from kvstore.store.state.mvcc import schema as store_schema
from kvstore.store.state.mvcc.store import MvccStore

_BATCH_BYTES: Final = 1 << 20


@final
class SnapshotSource:
    """Reads the rows of a snapshot file, and reports the bytes that it has read."""

    def __init__(self, reader: BboltReader, on_progress: OnProgress) -> None:
        self._reader = reader
        self._on_progress = on_progress

    def rows(self, bucket: bytes) -> Iterator[tuple[bytes, bytes]]:
        return chain.from_iterable(self.pages(bucket))

    def pages(self, bucket: bytes) -> Iterator[list[tuple[bytes, bytes]]]:
        for page in self._reader.rows(bucket):
            yield page
            self._on_progress(sum(map(len, chain.from_iterable(page))))


def parse_row[M: Message](kind: type[M], row: bytes, value: bytes) -> M:
    try:
        return kind.FromString(value)
    except DecodeError as error:
        raise not_a(kind, row) from error


def not_a(kind: type[Message], row: bytes) -> BboltError:
    return BboltError(f"the value of row {row.hex()} is not a {kind.__name__}")


@final
class StoreWriter:
    """Writes rows to a store in batches of limited size. The caller commits the last batch."""

    def __init__(self, store: MvccStore) -> None:
        self.store = store
        self.format = store_schema.FORMAT_INITIAL  # the oldest store format that can hold the rows so far
        self.batch = store.engine.batch()
        self._batch_bytes = 0

    def put(self, row: bytes, value: bytes) -> None:
        self.batch.put(row, value)
        self.count(len(row) + len(value))

    def count(self, size: int) -> None:
        """Count bytes that were put into `batch`, which may replace it. Querying a large batch's size is slow."""
        self._batch_bytes += size
        if self._batch_bytes >= _BATCH_BYTES:
            self.write_batch()

    def raise_format(self, needed: int) -> None:
        if needed > self.format:
            self.format = needed
            self.batch.put(store_schema.META_FORMAT, store_schema.pack_u64(needed))

    def write_batch(self) -> None:
        # This write blocks while RocksDB flushes, which bounds memory use. No event loop runs here, so blocking is
        # safe.
        self.store.write(self.batch)
        self.batch = self.store.engine.batch()
        self._batch_bytes = 0
