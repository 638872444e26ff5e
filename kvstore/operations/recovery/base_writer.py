"""Decides when a shipped log needs a new *base backup* of the whole state, and writes it.

A restore takes the newest base backup, and replays the *parts* after it, which are files of log entries. So a new base
backup is needed when that chain is broken or has grown long, and when the encryption key changes.
"""

from typing import Final, final

from kvstore.common.daemon_threads import in_daemon_thread
from kvstore.errors import KvError
from kvstore.operations.backup.complete.timeline import Base
from kvstore.operations.recovery.backups import Backups
from kvstore.operations.recovery.coverage import Coverage
from kvstore.operations.recovery.encryption_keys import EncryptionKeys
from kvstore.operations.recovery.uploads import StoreKeyCounter, require_room
from kvstore.store.replica import Replica
from kvstore.store.state.mvcc.history.records import last_time

# A new base backup is due when the log shipped since the last backup is larger than both RENEW_BYTES and that backup.
# For a smaller log, copying the store would cost more than replaying the log.
RENEW_BYTES: Final = 256 << 20
# A new base backup is also due after RENEW_PARTS parts, or when the parts span RENEW_SECONDS.
RENEW_PARTS: Final = 10_000
RENEW_SECONDS: Final = 86_400.0
_NS_PER_SECOND: Final = 1e9


@final
class BaseWriter:
    def __init__(
        self,
        replica: Replica,
        backups: Backups,
        coverage: Coverage,
        encryption_keys: EncryptionKeys,
        key_counter: StoreKeyCounter,
    ) -> None:
        self._replica = replica
        self._store = replica.store
        self._backups = backups
        self._coverage = coverage
        self._bucket = coverage.timeline.bucket
        self._encryption_keys = encryption_keys
        self._store_key_counter = key_counter
        self._is_requested = False
        self.lacks_room = False  # whether the last attempt found too little disk space

    def request(self) -> None:
        """Make a base backup due, until one has been written."""
        self._is_requested = True

    async def request_if_key_changed(self) -> None:
        if await self._read_encryption_key() != self._encryption_keys.newest:
            self.request()

    async def _read_encryption_key(self) -> bytes | None:
        """Return the configured key, or None if backups are not encrypted."""
        return await in_daemon_thread(self._backups.key)

    def is_due(self, shipped_index: int) -> bool:
        chain = self._coverage.chain
        has_gap = chain.restorable_index < shipped_index
        if chain.base is None or has_gap or self._is_requested:
            return True
        if not chain.parts:
            return False
        if len(chain.parts) >= RENEW_PARTS:
            return True
        if chain.data_bytes >= max(RENEW_BYTES, chain.base.size):
            return True
        # Old parts can be deleted only up to a base backup, so each retention period needs at least one.
        seconds_max = min(RENEW_SECONDS, self._replica.config.backup_log_retention)
        return chain.parts[-1].time - chain.base.time >= seconds_max * _NS_PER_SECOND

    async def write(self) -> None:
        """Write a base backup with the configured encryption key. Raises BackupError, KvError and OSError."""
        encryption_key = await self._read_encryption_key()
        try:
            await self._require_room()
            base = await self._upload(encryption_key)
        finally:
            # This acts only if the backup failed before `_upload` adopted a new key. The old key may have leaked.
            self._adopt_key_and_request_base(encryption_key)
        self._is_requested = False  # after a failure, the request stays
        self._coverage.add(base)

    async def _require_room(self) -> None:
        try:
            await require_room(self._bucket, self._store, self._store.engine.size_bytes())
        except KvError:
            self.lacks_room = True
            raise
        self.lacks_room = False

    async def _upload(self, encryption_key: bytes | None) -> Base:
        store_key_count = await self._store_key_counter.recent_count()
        async with self._backups.frozen_copy(keys=store_key_count) as frozen:
            self._adopt_key_and_request_base(encryption_key)  # later entries must have the same key as this copy
            header = frozen.header
            time = max(last_time(self._store), 0)  # the last entry's time; a file's name cannot hold a negative one
            base = Base(last=header.index, revision=header.revision, time=time, size=header.store_bytes)
            base = self._with_unmarked_name(base)
            await in_daemon_thread(lambda: self._bucket.put(base.name, frozen.encoded(encryption_key), base.size))
        return base

    def _with_unmarked_name(self, base: Base) -> Base:
        """Files are marked as corrupt by name. An idle cluster would produce the same name again, so vary its time."""
        while base.name in self._coverage.marked_corrupt:
            base = base._replace(time=base.time + 1)
        return base

    def _adopt_key_and_request_base(self, encryption_key: bytes | None) -> None:
        """If the key is new, encrypt the entries from now on with it, and make a base backup with that key due."""
        if encryption_key != self._encryption_keys.newest:
            self._encryption_keys.change_after(self._store.applied_index, encryption_key)
            self.request()
