"""Defragment: returns to the disk the space that deletions and compactions have freed, while the member serves.

etcd copies its file and blocks meanwhile. RocksDB returns space by itself, but only when enough files wait to be
merged; here its threads merge them at once (Engine.merging). One run is made at a time. A request that comes during a
run waits and then gets a run of its own, since more may have been freed.
"""

import asyncio
from typing import Final, final

import structlog

from kvstore.common.failpoints import fail_async
from kvstore.common.headroom import require_disk, require_memory
from kvstore.common.histogram import DEFRAGMENTS
from kvstore.errors import TOO_MANY_REQUESTS
from kvstore.store.replica import Replica
from kvstore.store.state.mvcc.engine import BUFFER_BYTES
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.history.retention import history_bytes

log = structlog.get_logger(__name__)

WAITING_MAX: Final = 16
POLL_SECONDS: Final = 0.05
PROGRESS_SECONDS: Final = 5.0  # the interval of progress messages in the log


@final
class Defragmenter:
    def __init__(self, replica: Replica, compactor: Compactor) -> None:
        self._replica = replica
        self._compactor = compactor
        self._lock = asyncio.Lock()
        self._waiting = 0

    @property
    def running(self) -> bool:
        return self._lock.locked()

    async def run(self) -> None:
        """Defragment the store.

        Raises KvError, for example if disk space or memory is short, and StoreError if the disk fails.
        """
        if self._waiting >= WAITING_MAX:
            raise TOO_MANY_REQUESTS.fresh()
        self._waiting += 1
        try:
            async with self._lock:
                with DEFRAGMENTS.time():
                    await self._run()
        finally:
            self._waiting -= 1

    async def _run(self) -> None:
        replica = self._replica
        # Wait until the rows of pruned history are deleted, since the merge would keep rows that still exist.
        horizon = replica.store.horizon
        while not self._compactor.has_deleted(horizon):  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)

        engine = replica.store.engine
        begun = replica.now()
        bytes_before = engine.size_bytes()
        # The old files stay until the merged files are written, so the disk needs room for both. The estimate doubles
        # the size of the keys because small values are stored twice.
        compacted_bytes = history_bytes(replica.store) + replica.store.kept.total_bytes
        needed = min(bytes_before, 2 * replica.store.size_bytes() + compacted_bytes)
        require_disk("defragment", engine.path, needed)
        require_memory("defragment", BUFFER_BYTES)  # the flush starts a new memtable

        log.info("defragmenting", bytes=bytes_before)
        logged_at = begun
        await fail_async("defragBeforeMerge")
        async with engine.merging():
            await fail_async("defragWhileMerging")
            # Stop early if a snapshot replaces the store's engine.
            while engine.merges_left and replica.store.engine is engine:
                await asyncio.sleep(POLL_SECONDS)
                if replica.now() - logged_at >= PROGRESS_SECONDS:
                    logged_at = replica.now()
                    log.info("still defragmenting", bytes=engine.size_bytes(), seconds=round(logged_at - begun, 1))
        log.info(
            "defragmented", bytes=engine.size_bytes(), before=bytes_before, seconds=round(replica.now() - begun, 3)
        )
