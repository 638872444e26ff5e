"""Puts items concurrently, retries while the cluster is unavailable, and skips what an earlier run has put."""

import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import IO, TYPE_CHECKING, Final, TypeVar

from kvstore.cli.progress import Progress
from kvstore.client import errors
from kvstore.client.types import PutResult, prefix_end
from kvstore.kvctl.copying import TTLS_UNSUPPORTED, Warnings
from kvstore.kvctl.failures import LeftOut
from kvstore.kvctl.formats import base64_text, size
from kvstore.kvctl.importing.items import Item
from kvstore.kvctl.importing.journal import Journal, JournalEntry

if TYPE_CHECKING:
    from kvstore.client import Client

PAGE_KEYS: Final = 10_000
BACKOFF_SECONDS_MAX: Final = 2.0
TTL_SECONDS_MIN: Final = 0.001  # the TTL of a key whose deadline passes during the import

R = TypeVar("R")


@dataclass(slots=True)
class Import:
    """One run of `kvctl import`. Call `prepare`, and then `put_all`."""

    client: "Client"
    journal: Journal
    acked_file: IO[bytes]  # the file of --acked, which gets a JSON line for each acknowledged put
    left_out: LeftOut
    retry_seconds: float  # how long each put is retried
    acknowledged: int = 0
    acknowledged_bytes: int = 0
    resumed: int = 0  # number of acknowledged items that an earlier run had already put
    earlier_entries: dict[str, JournalEntry] = field(default_factory=dict)  # the journal of earlier runs, by item name
    mod_revisions: dict[bytes, int] = field(default_factory=dict)  # each key's current mod revision in the cluster
    warn: Warnings = field(default_factory=Warnings)

    def summary(self) -> str:
        resumed = f", {self.resumed} of them by an earlier run" if self.resumed else ""
        return f"acknowledged {self.acknowledged} ({size(self.acknowledged_bytes)}){resumed}"

    async def prepare(self, prefix: bytes, resume: bool) -> None:
        """Load the journal, and find out which of its keys the cluster still has."""
        # This read only serves to learn the cluster's ID.
        probe = await self._with_retries(lambda: self.client.get(prefix, prefix=True, limit=1, keys_only=True))
        self.earlier_entries = self.journal.load(probe.header.cluster_id, resume)
        if not self.earlier_entries:
            return
        key = prefix or b"\0"  # a key cannot be empty, so \0 is the first of all keys
        end = prefix_end(prefix)
        while True:
            page = await self._with_retries(partial(self.client.get, key, end, limit=PAGE_KEYS, keys_only=True))
            self.mod_revisions |= {kv.key: kv.mod_revision for kv in page.kvs}
            if not page.more:
                return
            key = page.kvs[-1].key + b"\0"  # the first possible key after this page

    async def put_all(self, items: Iterator[Item], concurrency: int, progress: Progress) -> None:
        """Put all items. The workers share the iterator, so at most `concurrency` values are in memory."""

        async def worker() -> None:
            for item in items:
                await self._put_or_resume(item)
                progress.advance()

        async with asyncio.TaskGroup() as group:
            for _ in range(concurrency):
                group.create_task(worker())

    async def _put_or_resume(self, item: Item) -> None:
        entry = self.earlier_entries.get(item.name)
        if entry is not None and self._is_still_stored(item, entry):
            if self.mod_revisions[item.key] > entry.revision:
                self.warn("keys written since an earlier run put them are kept; --no-resume replaces them", item.name)
            self.resumed += 1
            self._acknowledge(item, entry.revision)
            return
        try:
            value = item.load()
            result = await self._with_retries(lambda: self._put(item, value))
        except errors.RequestTooLarge:
            self.left_out.add(item.name, f"{item.size} bytes are over the server's request limit")
        except OSError as error:
            self.left_out.add(item.name, error.strerror or str(error))
        else:
            revision = result.header.revision
            self.journal.add(item.name, JournalEntry(item.size, item.fingerprint, revision))
            self._acknowledge(item, revision)

    def _is_still_stored(self, item: Item, entry: JournalEntry) -> bool:
        """Return whether the item is unchanged since an earlier run put it, and the cluster still has its key."""
        is_unchanged = entry.size == item.size and entry.fingerprint == item.fingerprint
        return is_unchanged and self.mod_revisions.get(item.key, 0) >= entry.revision

    async def _put(self, item: Item, value: bytes) -> PutResult:
        if item.deadline is not None:
            try:
                return await self.client.put(item.key, value, ttl=max(item.deadline - time.time(), TTL_SECONDS_MIN))
            except errors.Unimplemented:  # the server is etcd
                self.warn(TTLS_UNSUPPORTED, item.name)
        return await self.client.put(item.key, value)

    async def _with_retries(self, call: Callable[[], Awaitable[R]]) -> R:
        """Retry `call` while the cluster is unavailable or overloaded, or the outcome is unknown.

        The client retries a write only until its deadline, and not at all with etcd. The import can safely retry for
        longer, because its puts are idempotent: the same item always yields the same key and value.
        """
        import tenacity

        async for attempt in tenacity.AsyncRetrying(
            retry=tenacity.retry_if_exception(_is_transient),
            wait=tenacity.wait_random_exponential(multiplier=0.1, max=BACKOFF_SECONDS_MAX),
            stop=tenacity.stop_after_delay(self.retry_seconds),
            reraise=True,
        ):
            with attempt:
                try:
                    return await call()
                except errors.ClientError as error:
                    if error.outcome_unknown:
                        self.warn("a put got no response and is sent again, so it may be applied twice")
                    raise
        raise AssertionError("tenacity ends with a result or an exception")

    def _acknowledge(self, item: Item, revision: int) -> None:
        self.acknowledged += 1
        self.acknowledged_bytes += item.size
        record = {"name": item.name, "key": base64_text(item.key), "revision": revision}
        self.acked_file.write(json.dumps(record).encode() + b"\n")
        self.acked_file.flush()


def _is_transient(error: BaseException) -> bool:
    if not isinstance(error, errors.ClientError) or isinstance(error, errors.NoSpace):
        return False
    return error.outcome_unknown or isinstance(error, errors.Unavailable | errors.Overloaded)
