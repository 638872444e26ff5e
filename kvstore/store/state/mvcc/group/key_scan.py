"""Reads the live keys of a range in chunks, as fast as possible, for a delete that may cover millions of keys.

    first chunk    an ordinary scan, which is all that most deletes need
    next chunks    `Engine.unchecked_rows`, which is twice as fast, but stops silently at a read error
    the end        an ordinary scan again, which either confirms the end of the range or raises the error

If the ordinary scan has to filter the stored rows, for example because of uncommitted changes, it reads all chunks.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final, final

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.latest import StaleLeases, StoredScan
from kvstore.store.state.mvcc.scans import CHUNK_BYTES, LARGE, large_kv

_KEY_AT: Final = 1  # the row of a live key is named by one byte for its kind, and then the key

Chunk = tuple[list[bytes], list[bytes]]  # keys, and their encoded KeyValues


@final
class KeyScan:
    """Call `next` until `done` is true."""

    def __init__(self, group: WriteGroup, low: bytes, high: bytes | None, chunk_keys: int) -> None:
        self._chunk_keys = chunk_keys
        self._engine = group.store.engine
        self._scan = group.scan_latest(low, high)
        self._next_row, self._end_row = schema.latest_rows(low, high)
        self._may_use_fast_rows = self._scan.is_unfiltered
        self._fast_rows: Iterator[tuple[bytes, bytes]] | None = None

    @property
    def done(self) -> bool:
        return self._scan.done

    def next(self) -> Chunk:
        """Return the next keys and their KeyValues. An empty result does not mean that the scan is done."""
        if self._fast_rows is not None:
            return self._next_fast(self._fast_rows)
        rows = self._scan.rows(self._chunk_keys)
        if self._may_use_fast_rows and not self._scan.done:
            last_row, _ = rows[-1]
            self._next_row = last_row + b"\0"
            self._fast_rows = self._engine.unchecked_rows(self._next_row, self._end_row)
        return [row[_KEY_AT:] for row, _ in rows], [kv for _, kv in rows]

    def _next_fast(self, rows: Iterator[tuple[bytes, bytes]]) -> Chunk:
        keys: list[bytes] = []
        kvs: list[bytes] = []
        size = 0
        for row, value in islice(rows, self._chunk_keys):
            # The row of a large value only points to the event that holds it.
            kv = large_kv(self._engine, value) if value[0] == LARGE else value
            keys.append(row[_KEY_AT:])
            kvs.append(kv)
            size += len(kv)
            if size >= CHUNK_BYTES:
                break

        if keys:
            self._next_row = schema.LATEST + keys[-1] + b"\0"
        else:
            self._resume_checked_scan()
        return keys, kvs

    def _resume_checked_scan(self) -> None:
        no_revoked_leases: StaleLeases = {}  # or else the scan would have been filtered
        self._scan = StoredScan(self._engine.scan(self._next_row, self._end_row), no_revoked_leases)
        self._fast_rows = None
        self._may_use_fast_rows = False
