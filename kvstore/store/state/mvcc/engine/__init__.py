"""The storage engine: an open RocksDB database, and its errors. database.py describes how RocksDB is used."""

from kvstore.store.state.mvcc.engine.database import Engine, open_read_only
from kvstore.store.state.mvcc.engine.errors import (
    StoreCorrupt,
    StoreError,
    StoreInUse,
    UnknownStoreFormat,
    corrupt_store,
)
from kvstore.store.state.mvcc.engine.options import BUFFER_BYTES

__all__ = [
    "BUFFER_BYTES",
    "Engine",
    "StoreCorrupt",
    "StoreError",
    "StoreInUse",
    "UnknownStoreFormat",
    "corrupt_store",
    "open_read_only",
]
