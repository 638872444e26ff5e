"""Log compaction: decides how much of the log can be removed, and removes it."""

import asyncio
import logging
from collections.abc import Callable

from raft.config import NodeConfig
from raft.core import membership
from raft.core.raw_node import RawNode
from raft.errors import Stopped
from raft.failpoints import fail_async
from raft.runtime import Runtime
from raft.storage.base import LogStorage
from raft.types import Index

logger = logging.getLogger("raft.node")


class Compactions:
    def __init__(self, config: NodeConfig, storage: LogStorage) -> None:
        self.pin_bytes_max: Callable[[], int] = lambda: config.snapshot_pin_bytes
        self._config = config
        self._storage = storage
        self._asked: list[tuple[Index, asyncio.Future[None]]] = []
        self._must_seal = False

    def __bool__(self) -> bool:
        return bool(self._asked)

    async def wait(self, index: Index) -> None:
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._asked.append((index, done))
        await done

    async def seal(self) -> None:
        self._must_seal = True
        await self.wait(0)

    async def run(self, raw: RawNode, runtime: Runtime, applied: Index, pinned: Index | None) -> None:
        """Compact the log for all waiting callers. Entries after `pinned` are kept for a snapshot transfer."""
        count = len(self._asked)
        if self._must_seal:
            self._must_seal = False
            await runtime.run(self._storage.seal)
        first_index = self._storage.first_index
        index = self._target(raw, applied, pinned)
        sealed = self._storage.sealed_index
        if sealed is not None and sealed <= min(max([asked for asked, _ in self._asked]), applied):
            # Remove the sealed segments even if a lagging member needs their entries
            index = max(index, sealed, self._storage.first_index - 1)
            await runtime.run(self._storage.compact, index, *raw.configuration_at(index))
        elif index >= self._storage.first_index:
            await fail_async("raftBeforeCompact")
            await runtime.run(self._storage.compact, index, *raw.configuration_at(index))
        if pinned is not None and first_index <= pinned + 1 < self._storage.first_index:
            cause = "it was sealed" if sealed is not None else f"it outgrew the room of {self.pin_bytes_max()} bytes"
            logger.warning(
                "%x gave up the log that it kept for the receiver of a snapshot, which needs a newer one now: %s",
                self._config.core.node_id,
                cause,
            )
        membership.compacted(raw.raft)
        for _, future in self._asked[:count]:
            if not future.done():
                future.set_result(None)
        del self._asked[:count]

    def _target(self, raw: RawNode, applied: Index, pinned: Index | None) -> Index:
        """Return the last index that can be removed, or an index below first_index if there is none.

        Entries that every member has can be removed. Some entries are kept for members that lag slightly: sending
        entries is cheaper than sending a snapshot, which would also delay a member that is catching up (scenario S-21).
        """
        storage = self._storage
        index = min(max([index for index, _ in self._asked]), applied, storage.last_index)
        if index < storage.first_index:
            return index
        index = max(min(index, raw.status().replicated_index), self._before_window(index))
        if (
            pinned is not None
            and storage.first_index - 1 <= pinned < index
            and storage.bytes_after(pinned) <= self.pin_bytes_max()
        ):
            return pinned
        return index

    def _before_window(self, index: Index) -> Index:
        """Return the highest index, up to `index`, that can be removed while keeping catch_up_bytes or catch_up_entries
        of the log. Return first_index - 1 if the whole log is shorter than that.
        """
        low = max(self._storage.first_index - 1, min(index, self._storage.last_index - self._config.catch_up_entries))
        high = index
        while low < high:
            middle = (low + high + 1) // 2
            if self._storage.bytes_after(middle) >= self._config.catch_up_bytes:
                low = middle
            else:
                high = middle - 1
        return low

    def fail(self, error: Stopped) -> None:
        for _, future in self._asked:
            if not future.done():
                future.set_exception(error)
        self._asked.clear()
