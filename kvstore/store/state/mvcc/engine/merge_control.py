"""Changes how RocksDB merges its files while the database is open.

A *merge* is what RocksDB calls a compaction. It rewrites table files, and drops their deleted rows. Large values are
kept apart in *blob* files, which merges rewrite only while blob garbage collection is on.

    MergeHold    postpones merges during a long write
    MergeMode    speeds them up for a defragmentation or an erasure, and switches blob garbage collection
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final, final

from rocksdict import DbClosedError, Rdict

from kvstore.store.state.mvcc.engine.options import CLEAN_ALL, MERGE_ALL, MERGE_EAGERLY, MERGE_NORMALLY
from kvstore.store.state.mvcc.slices import in_thread

_HOLD_SECONDS: Final = 5.0
# Blob garbage collection stays off until this fraction of all blob data is garbage. During a large pruning, many files
# are only partly garbage for a while, and relocating their remaining values would be wasted work.
_TOLERATED_GARBAGE_FRACTION: Final = 1 / 3


@final
class MergeHold:
    """Postpones new merges until `extend` has not been called for _HOLD_SECONDS.

    A merge takes a whole core for seconds. During a long write, all members would start one at once, while their event
    loops are busy. They would then have to redo half of it to merge in the rest of the write.
    """

    def __init__(self, db: Rdict) -> None:
        self._db = db
        self.is_held = False
        self._hold_until = 0.0  # by the event loop's clock

    async def extend(self) -> None:
        loop = asyncio.get_running_loop()
        self._hold_until = loop.time() + _HOLD_SECONDS
        if self.is_held:
            return
        self.is_held = True
        await in_thread(lambda: self._set_holding(True))
        loop.call_at(self._hold_until, self._resume_unless_extended, self._hold_until)

    def _resume_unless_extended(self, timer_time: float) -> None:
        """Resume merges unless the hold was extended.

        `timer_time` is the timer's due time, because the loop's clock may be slightly behind it when the timer fires.
        """
        loop = asyncio.get_running_loop()
        if timer_time < self._hold_until:
            loop.call_at(self._hold_until, self._resume_unless_extended, self._hold_until)
        else:
            loop.run_in_executor(None, self._set_holding, False).add_done_callback(self._finish_resuming)

    def _finish_resuming(self, done: asyncio.Future[None]) -> None:
        """Retry if resuming merges has failed, so that files do not pile up until RocksDB delays writes."""
        if done.exception() is None:
            self.is_held = False
        else:
            self._hold_until += _HOLD_SECONDS
            self._resume_unless_extended(asyncio.get_running_loop().time())

    def _set_holding(self, hold: bool) -> None:
        _set_options(self._db, {"disable_auto_compactions": "true" if hold else "false"})


@final
class MergeMode:
    """Switches between normal merging and two modes that free space sooner."""

    def __init__(self, db: Rdict) -> None:
        self._db = db
        self._cleans_blobs = False  # whether blob garbage collection is on
        self._must_clean_blobs = False  # whether the current mode needs it, however little garbage there is
        self._blob_options_lock = asyncio.Lock()

    @asynccontextmanager
    async def eager(self) -> AsyncIterator[None]:
        """While this context is open, every new file starts a merge."""
        self._must_clean_blobs = True
        try:
            await self.update_blob_cleaning()
            await in_thread(lambda: _set_options(self._db, MERGE_EAGERLY))
            yield
        finally:
            self._must_clean_blobs = False
            normal_options = {name: MERGE_NORMALLY[name] for name in MERGE_EAGERLY}
            await in_thread(lambda: _set_options(self._db, normal_options))

    async def merge_all(self, *, blobs: bool) -> None:
        """Make RocksDB move every file older than a second to the last level, until `merge_normally` is called.

        With `blobs`, RocksDB also rewrites blob files until none has garbage. It looks for such work only when its
        files or options change, so call this again whenever it is idle.
        """
        options = dict(MERGE_ALL)
        if blobs:
            options.update(CLEAN_ALL)
            self._must_clean_blobs = True
            await self.update_blob_cleaning()
        await in_thread(lambda: _set_options(self._db, options))

    async def merge_normally(self) -> None:
        self._must_clean_blobs = False
        await in_thread(lambda: _set_options(self._db, MERGE_NORMALLY))

    async def update_blob_cleaning(self) -> None:
        """Turn blob garbage collection on or off, as needed.

        While it is on, each merge copies a quarter of all large values, whether or not their files have garbage. A
        file that holds only garbage is deleted even while it is off.
        """
        async with self._blob_options_lock:
            garbage = self._db.property_int_value("rocksdb.live-blob-file-garbage-size") or 0
            total = self._db.property_int_value("rocksdb.live-blob-file-size") or 0
            should_clean = self._must_clean_blobs or garbage > total * _TOLERATED_GARBAGE_FRACTION
            if should_clean != self._cleans_blobs:
                options = {"enable_blob_garbage_collection": "true" if should_clean else "false"}
                await in_thread(lambda: _set_options(self._db, options))
                self._cleans_blobs = should_clean


def _set_options(db: Rdict, options: dict[str, str]) -> None:
    with suppress(DbClosedError):
        db.set_options(options)
