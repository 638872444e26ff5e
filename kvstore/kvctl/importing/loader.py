"""Puts the items that differ from the stored keys, in large transactions, and retries while the cluster is unavailable.

The items arrive in key order, and are cut into batches. Each batch is compared with its own range of keys, and these
ranges together make up the prefix. An import keeps no state: a second run finds the keys of the first one equal.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, pairwise
from typing import IO, TYPE_CHECKING, Final

from kvstore.cli.progress import Progress
from kvstore.client import errors
from kvstore.kvctl.applying.commits import TOO_LARGE, batches, halves, send
from kvstore.kvctl.applying.edits import Edit, compare
from kvstore.kvctl.copying import KeyRange, Warnings
from kvstore.kvctl.failures import LeftOut
from kvstore.kvctl.formats import base64_text, quote, size
from kvstore.kvctl.importing.items import Item
from kvstore.kvctl.importing.records import Leased

if TYPE_CHECKING:
    from kvstore.client import Client

BACKOFF_SECONDS_MAX: Final = 2.0
EXTRA_KEYS_SHOWN: Final = 20


@dataclass(slots=True)
class Import:
    """One run of `kvctl import`."""

    client: Client
    acked_file: IO[bytes] | None  # the file of --acked, which gets a JSON line for each acknowledged item
    left_out: LeftOut
    leased: Leased
    retry_seconds: float  # how long each batch is retried
    acknowledged: int = 0
    acknowledged_bytes: int = 0
    unchanged: int = 0  # the number of acknowledged items that the cluster already had
    extra: int = 0  # the number of stored keys that the source lacks
    extra_keys: list[bytes] = field(default_factory=list)  # the first of them
    warn: Warnings = field(default_factory=Warnings)
    _pending: dict[bytes, Item] = field(default_factory=dict)  # the unacknowledged items of the batches under way

    def summary(self) -> str:
        unchanged = f", {self.unchanged} of them unchanged" if self.unchanged else ""
        return f"acknowledged {self.acknowledged} ({size(self.acknowledged_bytes)}){unchanged}"

    async def run(self, prefix: bytes, items: Iterator[Item], concurrency: int, progress: Progress) -> None:
        """Put all items. The workers share an iterator, so at most `concurrency` batches of values are in memory."""
        store: Callable[[KeyRange, list[Edit]], Awaitable[None]]
        try:
            await self._with_retries(partial(self.client.get, prefix, prefix=True, limit=1, keys_only=True))
        except errors.PermissionDenied:
            self.warn("the user may not read all of the prefix, so equal values and keys with a lease are replaced too")
            store = self._store_unread
        else:
            key_with_ttl = await self._with_retries(partial(self.client.find_ttl, prefix))
            store = partial(self._store, with_ttls=bool(key_with_ttl))
        work = _with_ranges(KeyRange.of_prefix(prefix), batches(items, lambda item: len(item.key) + item.size))

        async def worker() -> None:
            for keys, batch in work:
                await self._with_retries(partial(store, keys, list(self._load(batch))))
                progress.advance(len(batch))

        async with asyncio.TaskGroup() as group:
            for _ in range(concurrency):
                group.create_task(worker())

    def _load(self, batch: list[Item]) -> Iterator[Edit]:
        for item in batch:
            try:
                value = item.load()
            except OSError as error:
                self.left_out.add(item.name, error.strerror or str(error))
            else:
                self._pending[item.key] = item
                yield Edit.put(item.key, value, item.deadline)

    async def _store_unread(self, _: KeyRange, puts: list[Edit]) -> None:
        if unacknowledged := [edit for edit in puts if edit.key in self._pending]:
            await self._put(unacknowledged)

    async def _store(self, keys: KeyRange, puts: list[Edit], *, with_ttls: bool) -> None:
        changes = []
        extra = 0
        extra_keys = []
        async for edit in compare(self.client, keys, 0, puts, with_ttls=with_ttls):
            if edit.after is None:
                if edit.skip_reason is None:
                    extra += 1
                    if extra <= EXTRA_KEYS_SHOWN:
                        extra_keys.append(edit.key)
            elif edit.key not in self._pending:  # an earlier try of this batch has dealt with the key
                continue
            elif edit.before and not edit.before.lease and edit.changes_nothing:
                self.unchanged += 1
                self._acknowledge([edit], edit.before.mod_revision)
            elif edit.before and edit.before.lease and self.leased is Leased.SKIP:
                self.warn("stored keys with a lease are left alone; --leased keep replaces them", quote(edit.key))
                del self._pending[edit.key]
            else:
                changes.append(edit)

        if changes:
            await self._put(changes)
        self.extra += extra
        self.extra_keys = sorted(self.extra_keys + extra_keys)[:EXTRA_KEYS_SHOWN]

    async def _put(self, edits: list[Edit]) -> None:
        try:
            result = await send(self.client, edits)
        except TOO_LARGE:  # the server has lower limits
            if len(edits) == 1:
                item = self._pending.pop(edits[0].key)
                self.left_out.add(item.name, f"{item.size} bytes are over the server's request limit")
                return
            for half in halves(edits):
                await self._put(half)
        else:
            self._acknowledge(edits, result.header.revision)

    async def _with_retries[R](self, call: Callable[[], Awaitable[R]]) -> R:
        """Retry `call` while the cluster is unavailable or overloaded, or the outcome is unknown.

        The client retries a write only until its deadline, and not at all with etcd. The import can safely retry for
        longer, because the same item always yields the same key and value.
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
                        self.warn("a write got no response; if it arrives late, its puts may be applied twice")
                    raise
        raise AssertionError("tenacity ends with a result or an exception")

    def _acknowledge(self, edits: list[Edit], revision: int) -> None:
        items = [self._pending.pop(edit.key) for edit in edits]
        self.acknowledged += len(items)
        self.acknowledged_bytes += sum(item.size for item in items)
        if self.acked_file:
            for item in items:
                record = {"name": item.name, "key": base64_text(item.key), "revision": revision}
                self.acked_file.write(json.dumps(record).encode() + b"\n")
            self.acked_file.flush()


def _with_ranges(keys: KeyRange, groups: Iterator[list[Item]]) -> Iterator[tuple[KeyRange, list[Item]]]:
    """Give each batch the range up to the next one's first key. Without items, there is one empty batch."""
    start = keys.start
    for batch, following in pairwise(chain([next(groups, [])], groups, [[]])):
        end = following[0].key if following else keys.end
        yield KeyRange(start, end), batch
        start = end


def _is_transient(error: BaseException) -> bool:
    if not isinstance(error, errors.ClientError) or isinstance(error, errors.NoSpace):
        return False
    return error.outcome_unknown or isinstance(error, errors.Unavailable | errors.Overloaded)
