"""Takes complete backups of a running member (kvstore/operations/backup/complete/archive.py).

A backup is read in a thread from a *frozen copy*: a folder of hard links to the store's files. The links take no space
at first, but they keep the files that the store deletes later on the disk. So each link is removed as soon as its file
has been read, and a backup is abandoned if the disk gets full or its reader stalls.
"""

import asyncio
import shutil
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import aclosing, asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, Final, final

import structlog

from kvstore.errors import Code, KvError
from kvstore.operations.backup.complete import codec, disk
from kvstore.operations.backup.complete.archive import KIND, Header
from kvstore.operations.backup.complete.codec import BackupError
from kvstore.store.data.snapshots.snapshots import Snapshots
from kvstore.store.replica import Replica, try_linearizable
from kvstore.store.state.cluster.alarms import ISOLATED, isolated_members
from kvstore.store.state.mvcc.slices import in_thread
from kvstore.store.state.mvcc.store import StoreError
from kvstore.version import VERSION

log = structlog.get_logger(__name__)

BACKUPS_MAX: Final = 2  # limits concurrent backups; each takes up to a core
# A backup or a download (services/downloads.py) is abandoned when nothing has been read for this long.
STALL_SECONDS: Final = 600.0
CHECK_SECONDS: Final = 0.25
_FROZEN_COPY_BYTES: Final = 0  # hard links need no room, so only the disk's reserve must be free

BUSY: Final = KvError(
    Code.RESOURCE_EXHAUSTED, f"kvstore: this member is already taking {BACKUPS_MAX} backups; try again later"
)


@final
class _FrozenCopy:
    """The files of a backup that is under way."""

    def __init__(self, folder: Path, header: Header) -> None:
        self.folder = folder
        self.header = header
        self.remaining = header.store_bytes  # the bytes that have not been read yet
        self.read_at = time.monotonic()
        self._stop_reason = ""  # set by `stop_reads`

    def encoded(self, key: bytes | None) -> Iterator[bytes]:
        """Yield the backup file. Blocks. Raises BackupError."""
        return codec.encode(KIND, self.header.to_json(), self._pieces(), key)

    def _pieces(self) -> Iterator[bytes]:
        for name, size in self.header.files.items():
            try:
                for offset in range(0, size, codec.PIECE_BYTES):
                    yield self._read(name, offset, min(codec.PIECE_BYTES, size - offset))
                (self.folder / name).unlink(missing_ok=True)
            except OSError as error:
                raise BackupError(self._stop_reason or f"cannot read {name} of the store: {error.strerror}") from error

    def _read(self, name: str, offset: int, size: int) -> bytes:
        if self._stop_reason:
            raise BackupError(self._stop_reason)
        # The file is reopened for each read: an open file would keep its disk space after the backup is abandoned.
        with (self.folder / name).open("rb") as file:
            file.seek(offset)
            data = file.read(size)
        if len(data) != size:
            raise BackupError(f"{name} of the store has become shorter")
        self.remaining -= size
        self.read_at = time.monotonic()
        return data

    async def guard(self) -> None:
        """Abandon the backup if the disk gets full or the reader stalls. An upload that hangs counts as a stall."""
        try:
            while time.monotonic() - self.read_at < STALL_SECONDS:
                await asyncio.sleep(CHECK_SECONDS)
                disk.check_room(self.folder, _FROZEN_COPY_BYTES)
            self.stop_reads(f"the backup was abandoned, because nothing was read for {STALL_SECONDS:.0f} s")
        except BackupError as error:
            self.stop_reads(f"the backup was abandoned: {error}")
        await self.remove()
        log.warning("abandoned a backup", reason=self._stop_reason)

    def stop_reads(self, reason: str) -> None:
        """Make all further reads fail with this reason, unless they have been stopped before."""
        if not self._stop_reason:
            self._stop_reason = reason

    async def remove(self) -> None:
        await in_thread(lambda: shutil.rmtree(self.folder, ignore_errors=True))


async def _read_ahead(frozen: _FrozenCopy) -> AsyncGenerator[tuple[bytes, int]]:
    """Yield (part, store bytes left to read). A thread makes the next part while the caller sends this one."""
    loop = asyncio.get_running_loop()
    parts = frozen.encoded(key=None)

    def read_part() -> bytes | None:
        return next(parts, None)

    next_part = loop.run_in_executor(None, read_part)
    try:
        while (part := await next_part) is not None:
            remaining = frozen.remaining  # taken now, because the next read lowers it
            next_part = loop.run_in_executor(None, read_part)
            yield part, remaining
    finally:
        # A read that is already running may outlive the frozen copy. That is safe, since it writes nothing.
        next_part.cancel()


@final
class Backups:
    """The complete backups of one member. Call it on the event loop only."""

    def __init__(self, replica: Replica, snapshots: Snapshots) -> None:
        self._replica = replica
        self._snapshots = snapshots
        self._running: set[object] = set()  # one slot for each backup under way

    def decryption_keys(self) -> list[bytes]:
        """Read the keys in --backup-key-file. Raises BackupError."""
        return codec.read_keys(self._replica.config.backup_key_file)

    def key(self) -> bytes | None:
        """Read the key with which new backups are encrypted. Raises BackupError."""
        return codec.read_key(self._replica.config.backup_key_file)

    async def stream(self) -> AsyncGenerator[tuple[bytes, int]]:
        """Yield an unencrypted backup as (part, store bytes left to read) pairs. Raises KvError."""
        try:
            async with self.frozen_copy() as frozen, aclosing(_read_ahead(frozen)) as parts:
                async for part, remaining in parts:
                    yield part, remaining
        except BackupError as error:
            raise KvError(Code.ABORTED, f"kvstore: {error}") from error

    @asynccontextmanager
    async def frozen_copy(self, **labels: Any) -> AsyncIterator[_FrozenCopy]:
        """Yield a frozen copy of the current state, with `labels` in its header. Raises KvError, BackupError."""
        if self._replica.member_id in isolated_members(self._replica.store):
            raise BackupError(f"this member is {ISOLATED}")
        with self._slot() as release_slot:
            frozen = await self._take(labels)
            guard = asyncio.create_task(frozen.guard())
            # A stalled reader may never leave this block, so an abandoned backup releases its slot early.
            guard.add_done_callback(lambda _: release_slot())
            try:
                yield frozen
            finally:
                guard.cancel()
                frozen.stop_reads("the backup was cancelled")  # matters only if a thread is still reading
                await frozen.remove()
        log.info("took a backup", revision=frozen.header.revision, bytes=frozen.header.store_bytes)

    @contextmanager
    def _slot(self) -> Iterator[Callable[[], None]]:
        """Hold one of the BACKUPS_MAX slots, and yield a function that releases it early. Raises BUSY."""
        if len(self._running) >= BACKUPS_MAX:
            raise BUSY.fresh()
        slot = object()
        self._running.add(slot)
        try:
            yield lambda: self._running.discard(slot)
        finally:
            self._running.discard(slot)

    async def _take(self, labels: dict[str, Any]) -> _FrozenCopy:
        replica = self._replica
        disk.check_room(replica.config.data_dir, _FROZEN_COPY_BYTES)
        is_current = await try_linearizable(replica)
        try:
            folder = await self._snapshots.freeze()
        except StoreError as error:
            raise BackupError(str(error)) from error

        # This state matches the frozen copy, because there has been no `await` since the frozen copy was taken.
        state = replica.store.state
        header = Header(
            cluster_id=replica.cluster_id,
            member=replica.config.name,
            index=state.applied_index,
            term=state.applied_term,
            revision=state.revision,
            compact_revision=state.compact_revision,
            time_ns=replica.agreed_time(),
            version=VERSION,
            is_current=is_current,
            files={path.name: path.stat().st_size for path in sorted(folder.iterdir())},
            timeline=replica.cluster.timeline(),
            lineage=replica.cluster.lineage(),
            **labels,
        )
        return _FrozenCopy(folder, header)
