"""Event streams: numbered keys under a prefix, to which writers append with optimistic concurrency."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from kvstore.client import txn
from kvstore.client.errors import (
    ClientError,
    PreconditionFailed,
    TooManyOperations,
)
from kvstore.client.kv import KeysAndLeases
from kvstore.client.logs import warn
from kvstore.client.types import Bytes, to_bytes
from kvstore.common.reserved import STREAM_KEYS

_EVENT_DIGITS: Final = 16
# Event numbers stay below this bound, so their 16 digits begin with four zeros. The zeros distinguish events from most
# other keys under the stream's prefix.
_EVENTS_MAX: Final = 10**12
_PAGE: Final = 1000


class VersionConflict(PreconditionFailed):
    """A stream or a topic's key is at the version `actual` instead of `expected`. Nothing was written."""

    __module__ = "kvstore.client.topics"  # the journals of workflow runs record an error's class under this name

    def __init__(self, what: str, expected: int, actual: int) -> None:
        super().__init__(f"{what} is at version {actual}, not at the expected version {expected}")
        self.expected = expected
        self.actual = actual
        self.args = (what, expected, actual)  # for pickle

    def __str__(self) -> str:
        return self.message


class EventStream:
    """One stream. Its version is the number of the last event that was appended."""

    def __init__(self, client: KeysAndLeases, name: str, timeout: float | None) -> None:
        self._client = client
        self._name = name
        self._timeout = timeout
        self._version_key = STREAM_KEYS + to_bytes(name)

    async def append(self, events: Sequence[Bytes], expected: int | None, *, stores_version: bool) -> int:
        """Append the events, and return the new version.

        stores_version: also keep the version in a key of its own, so that it survives the deletion of events.
        """
        while True:  # the loop repeats only if a concurrent append has succeeded
            stored_version = 0
            version_revision = None
            if stores_version:
                stored_version, version_revision = await self._read_version_key()
            version = max(stored_version, await self._last_event())

            if expected is not None and expected != version:
                raise VersionConflict(f"stream {self._name}", expected, version)
            if not events:
                return version
            if await self._write(events, version, version_revision):
                return version + len(events)

    async def _write(self, events: Sequence[Bytes], version: int, version_revision: int | None) -> bool:
        """Write the events after `version`. Returns False if another writer has come first.

        version_revision: the `mod_revision` that the version key must still have, or None to leave that key alone.
        """
        commit = partial(self._client.txn, timeout=self._timeout)
        event_checks = [txn.version(self._event_key(version + 1)).equals(0)]
        event_puts = [txn.put(self._event_key(number), event) for number, event in enumerate(events, version + 1)]
        version_checks = []
        version_puts = []
        if version_revision is not None:
            version_checks.append(txn.mod_revision(self._version_key).equals(version_revision))
            version_puts.append(txn.put(self._version_key, str(version + len(events))))

        with suppress(TooManyOperations):
            result = await commit(event_checks + version_checks, event_puts + version_puts)
            return result.succeeded

        # The transaction had too many operations. The events may still fit without the version.
        result = await commit(event_checks + version_checks, event_puts)
        if result.succeeded:
            try:
                await commit(version_checks, version_puts)
            except ClientError as error:  # raising would make the caller append the events again
                warn(f"the events were appended, but only the next append stores the stream's version: {error}")
        return result.succeeded

    async def _read_version_key(self) -> tuple[int, int]:
        """Return the stored version, and the revision at which it was written. Both are 0 if the key is missing."""
        result = await self._client.get(self._version_key, timeout=self._timeout)
        if not result.kvs:
            return 0, 0
        kv = result.kvs[0]
        version = int(kv.value) if kv.value.isdigit() else 0
        return version, kv.mod_revision

    async def _last_event(self) -> int:
        """Return the number of the last event that exists, or 0. Other keys may lie among the events."""
        first = self._event_key(0)
        end = self._event_key(_EVENTS_MAX)
        limit = 1  # the last key is usually an event
        while True:
            page = await self._client.get(
                first, end, order="descend", limit=limit, keys_only=True, timeout=self._timeout
            )
            if not page.kvs:
                return 0
            for kv in page.kvs:
                digits = kv.key[-_EVENT_DIGITS:]
                if len(kv.key) == len(first) and digits.isdigit():
                    return int(digits)
            end = page.kvs[-1].key
            limit = _PAGE

    def _event_key(self, number: int) -> bytes:
        return to_bytes(self._name) + f"/{number:0{_EVENT_DIGITS}}".encode()
