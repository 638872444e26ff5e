"""Opens and closes the rocksdict handles of a database."""

from pathlib import Path

from rocksdict import AccessType, Rdict, ReadOptions

from kvstore.store.state.mvcc.engine.cold_reads import ColdReads
from kvstore.store.state.mvcc.engine.errors import StoreInUse, read_error
from kvstore.store.state.mvcc.engine.options import database_options
from kvstore.store.state.mvcc.engine.table_file import remove_table_file
from kvstore.store.state.mvcc.engine.tombstones import Tombstones


def open_database(path: Path, *, read_only: bool, cache_bytes: int) -> Rdict:
    """Open or create a database. With read_only, nothing is created, locked or written. Raises StoreError."""
    try:
        if not read_only:
            path.mkdir(mode=0o700, parents=True, exist_ok=True)
        options = database_options(cache_bytes)
        access = AccessType.read_only() if read_only else AccessType.read_write()
        # Without options of its own, the column family would get those of the OPTIONS file, which lacks the filters.
        db = Rdict(str(path), options, {"default": options}, access)
    except Exception as error:  # rocksdict raises plain Exceptions
        text = str(error)
        if "lock hold by current process" in text or "Resource temporarily unavailable" in text:
            raise StoreInUse(f"the store in {path} is in use by another process: stop it first") from error
        raise read_error(path, text) from error

    if not read_only:
        remove_table_file(path)  # a crash may have left a file that was being ingested
    return db


def uncached_handle(db: Rdict) -> Rdict:
    """Return a handle whose reads bypass the cache. It is needed because a multi-get ignores per-call options."""
    options = ReadOptions()
    options.fill_cache(False)  # type: ignore[call-arg]  # the stub lacks it
    handle = db.get_column_family("default")
    handle.set_read_options(options)
    return handle


def close_database(db: Rdict, uncached: Rdict, cold: ColdReads, tombstones: Tombstones) -> None:
    """Close both handles, and stop the threads that use them. This blocks."""
    cold.close()
    try:
        uncached.close()  # flushes the memtables
    finally:
        tombstones.close()  # may cancel RocksDB's background work, so the flush comes first
        _close_flushed(db)


def _close_flushed(db: Rdict) -> None:
    try:
        db.close()
    except Exception as error:  # rocksdict flushes again, which RocksDB refuses once its work is cancelled
        if not str(error).startswith("Shutdown in progress"):
            raise
