"""Event streams: numbered keys under a prefix (kvstore/common/streams.py).

A member numbers the events of an append. Where it cannot, as with etcd, the client does so with optimistic concurrency.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, cast

from kvstore.client import txn
from kvstore.client.errors import (
    ClientError,
    InvalidRequest,
    PermissionDenied,
    PreconditionFailed,
    TooManyOperations,
    Unimplemented,
    VersionConflict,
)
from kvstore.client.kv import KeysAndLeases
from kvstore.client.logs import warn
from kvstore.client.types import AppendResult, Bytes, GetResult, StreamEvent, to_bytes
from kvstore.common.streams import EVENTS_MAX, event_key, event_number, event_range, version_key
from kvstore.errors import Reason

_PAGE: Final = 1000


class EventStream:
    """One stream. Its version is the number of the last event that was appended."""

    def __init__(self, client: KeysAndLeases, name: str, timeout: float | None) -> None:
        self._client = client
        self._name = name
        self._timeout = timeout
        self._stream = to_bytes(name)
        self._version_key = version_key(self._stream)

    async def read(self, after: int, limit: int, page_size: int) -> AsyncIterator[StreamEvent]:
        """Yield up to `limit` events whose numbers are above `after`."""
        start = self._event_key(after + 1)
        while limit > 0:
            size = min(limit, page_size)
            page, is_window = await self._read_page(start, after + size + 1, size)
            window_last = after + size
            for kv in page.kvs:
                if number := event_number(self._stream, kv.key):
                    after = number
                    limit -= 1
                    yield StreamEvent(number, kv.value, kv.create_revision)

            if page.more:
                start = page.kvs[-1].key + b"\0"
            elif is_window:
                after = window_last
                start = self._event_key(after + 1)
            else:
                return

    async def _read_page(self, start: bytes, end_number: int, size: int) -> tuple[GetResult, bool]:
        """Read up to `size` keys, and return whether the range was only the *window* before the event `end_number`.

        A server counts all keys of a range, whatever its limit. If each page's range were the whole rest of the stream,
        reading a stream would take quadratic time.
        """
        window_end = self._event_key(min(end_number, EVENTS_MAX))
        result = await self._client.txn(
            when=[txn.version(self._event_key(min(end_number, EVENTS_MAX - 1))).greater(0)],
            then=[txn.get(start, window_end, limit=size)],
            otherwise=[txn.get(start, self._event_key(EVENTS_MAX), limit=size)],
            timeout=self._timeout,
        )
        return cast(GetResult, result.responses[0]), result.succeeded and end_number < EVENTS_MAX

    async def append_on_member(self, events: Sequence[Bytes], expected: int | None) -> int | None:
        """Append in one call, and return the new version. Returns None after a refusal that `append` may not get."""
        operation = txn.append(self._stream, *events, expected=expected)
        try:
            result = await self._client.txn(then=[operation], timeout=self._timeout)
        except ClientError as error:
            if error.outcome_unknown:
                raise
            if isinstance(error, VersionConflict):
                raise VersionConflict(f"stream {self._name}", error.expected, error.actual) from None
            # The operation needs permission on the whole prefix, and limits the name, the version and its search.
            is_refused = isinstance(error, PermissionDenied | InvalidRequest | PreconditionFailed | Unimplemented)
            if is_refused or error.reason_code == Reason.NOT_APPLIED:
                return None
            raise
        return cast(AppendResult, result.responses[0]).version

    async def append(self, events: Sequence[Bytes], expected: int | None) -> int:
        """Number the events here, append them, and return the new version."""
        try:
            return await self._append(events, expected)
        except PermissionDenied as error:
            key = self._version_key.decode(errors="replace")
            needs = f"an append needs readwrite on the prefix {self._name}/ and on the key {key}"
            raise PermissionDenied(f"{error.message}: {needs}") from None

    async def _append(self, events: Sequence[Bytes], expected: int | None) -> int:
        while True:  # the loop repeats only if a concurrent append has succeeded
            stored_version, version_revision = await self._read_version_key()
            version = max(stored_version, await self._last_event())

            if expected is not None and expected != version:
                raise VersionConflict(f"stream {self._name}", expected, version)
            if not events:
                return version
            if await self._write(events, version, version_revision):
                return version + len(events)

    async def _write(self, events: Sequence[Bytes], version: int, version_revision: int) -> bool:
        """Write the events after `version`. Returns False if another writer has come first.

        version_revision: the `mod_revision` that the version key must still have.
        """
        commit = partial(self._client.txn, timeout=self._timeout)
        event_checks = [txn.version(self._event_key(version + 1)).equals(0)]
        event_puts = [txn.put(self._event_key(number), event) for number, event in enumerate(events, version + 1)]
        version_checks = [txn.mod_revision(self._version_key).equals(version_revision)]
        version_puts = [txn.put(self._version_key, str(version + len(events)))]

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
        first, end = event_range(self._stream)
        limit = 1  # the last key is usually an event
        while True:
            page = await self._client.get(
                first, end, order="descend", limit=limit, keys_only=True, timeout=self._timeout
            )
            if not page.kvs:
                return 0
            for kv in page.kvs:
                if number := event_number(self._stream, kv.key):
                    return number
            end = page.kvs[-1].key
            limit = _PAGE

    def _event_key(self, number: int) -> bytes:
        return event_key(self._stream, number)
