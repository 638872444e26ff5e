"""What every upload of the shipped log needs first: the store's key count for its header, and room on the disk."""

import asyncio
from typing import Final, final

from kvstore.common.daemon_threads import in_daemon_thread
from kvstore.common.headroom import require_disk
from kvstore.operations.backup.complete import pruning
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.store.background import Background
from kvstore.store.state.mvcc.reads.range import count_keys
from kvstore.store.state.mvcc.store import MvccStore

COUNT_SECONDS: Final = 0.05  # how long an upload waits for a new key count before it uses the previous count


@final
class StoreKeyCounter:
    """Counts the keys in the store, which helps operators tell timelines apart. Only the first count can be slow."""

    def __init__(self, store: MvccStore, background: Background) -> None:
        self._store = store
        self._background = background
        self._last_count: int | None = None
        self._counting: asyncio.Task[None] | None = None

    async def recent_count(self) -> int | None:
        """Count again. If that takes longer than COUNT_SECONDS, return the previous count, if there is one."""
        if self._counting is None or self._counting.done():
            self._counting = self._background.start(self._count())
        await asyncio.wait([self._counting], timeout=COUNT_SECONDS)
        return self._last_count

    async def _count(self) -> None:
        self._last_count = await count_keys(self._store)


async def require_room(bucket: Bucket, store: MvccStore, size: int) -> None:
    """Raise KvError if the destination is a folder whose disk cannot spare `size` bytes."""
    folder = bucket.folder
    store_bytes = store.engine.size_bytes()
    if folder is not None:
        await in_daemon_thread(
            lambda: require_disk("ship the log", folder, size, reserve=pruning.reserve_bytes(folder, store_bytes))
        )
