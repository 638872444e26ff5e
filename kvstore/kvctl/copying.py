"""Helpers for the subcommands that copy keys: they read keys with their TTLs, and skip messages and offsets.

Topics store their messages, and subscriptions their offsets, under reserved keys. Copying such a key would publish a
message or move an offset in the destination.
"""

import sys
import time
from collections.abc import AsyncIterable, AsyncIterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple, Self

from kvstore.client import errors
from kvstore.client.types import KeyValue, TtlResult, key_range
from kvstore.common.reserved import is_internal

if TYPE_CHECKING:
    from kvstore.client import Client

PAGE_BYTES: Final = 4 * 1024 * 1024  # target size of a page of keys; estimated from the previous page's key sizes
PAGE_KEYS_MAX: Final = 1000
PAGE_KEYS_FIRST: Final = 16
KEY_OVERHEAD_BYTES: Final = 64  # a key's revisions and other metadata in a response
TXN_OPS: Final = 128  # the server's default --max-txn-ops

INTERNAL_SKIPPED: Final = (
    "messages and offsets are skipped, unless the prefix starts with kvstore/topics/ or kvstore/subscriptions/"
)
TTLS_UNSUPPORTED: Final = "the destination cannot store TTLs, so keys are written without them and will not expire"


@dataclass(slots=True)
class Warnings:
    """A callable that prints each distinct warning only once."""

    printed: set[str] = field(default_factory=set)

    def __call__(self, text: str, location: str = "") -> None:
        """Print a warning unless it was printed before. `location` names the key or line that caused it."""
        if text in self.printed:
            return
        self.printed.add(text)
        if location:
            text += f" (first at {location})"
        print(f"warning: {text}", file=sys.stderr)


class KeyRange(NamedTuple):
    start: bytes
    end: bytes

    @classmethod
    def of_prefix(cls, prefix: bytes) -> Self:
        return cls(*key_range(prefix, None, prefix=True, from_key=False))


def is_protected(key: bytes, *prefixes: bytes) -> bool:
    """Return whether to skip the key. Messages and offsets are skipped unless a prefix explicitly selects them."""
    # With the added slash, the prefix "kvstore/topics" selects messages too.
    return is_internal(key) and not any(is_internal(prefix + b"/") for prefix in prefixes)


def pages(client: Client, prefix: bytes, revision: int) -> AsyncIterator[Sequence[KeyValue]]:
    """Yield all keys under the prefix in order, in pages of limited size."""
    return range_pages(client, KeyRange.of_prefix(prefix), revision)


async def range_pages(client: Client, keys: KeyRange, revision: int) -> AsyncIterator[Sequence[KeyValue]]:
    """Prefer a stream, since each `get` of a page counts all the keys that follow it."""
    try:
        async for page in in_pages(client.get_stream(*keys, revision=revision)):
            yield page
    except errors.Unimplemented:  # etcd before 3.7
        async for page in _get_pages(client, keys, revision):
            yield page


async def in_pages(kvs: AsyncIterable[KeyValue]) -> AsyncIterator[Sequence[KeyValue]]:
    page = []
    page_bytes = 0
    async for kv in kvs:
        page.append(kv)
        page_bytes += len(kv.key) + len(kv.value)
        if len(page) == PAGE_KEYS_MAX or page_bytes >= PAGE_BYTES:
            yield page
            page = []
            page_bytes = 0
    yield page


async def _get_pages(client: Client, keys: KeyRange, revision: int) -> AsyncIterator[Sequence[KeyValue]]:
    key, end = keys
    limit = PAGE_KEYS_FIRST
    while True:
        page = await client.get(key, end, revision=revision, limit=limit)
        revision = revision or page.header.revision
        yield page.kvs
        if not page.more:
            return
        key = page.kvs[-1].key + b"\0"  # the first possible key after this page
        page_bytes = sum(len(kv.key) + len(kv.value) + KEY_OVERHEAD_BYTES for kv in page.kvs)
        mean_bytes = page_bytes // len(page.kvs)
        limit = max(1, min(PAGE_KEYS_MAX, PAGE_BYTES // mean_bytes))


async def read_deadlines(client: Client, keys: Sequence[bytes]) -> dict[bytes, float | None]:
    """Return when each key expires by this machine's clock, or None if it has no TTL. Deleted keys are left out."""
    from kvstore.client import txn

    deadlines: dict[bytes, float | None] = {}
    start = 0
    batch_size = TXN_OPS
    while batch := keys[start : start + batch_size]:
        try:
            result = await client.txn(then=[txn.ttl(key) for key in batch])
        except errors.Unimplemented:  # etcd has no TTLs
            return dict.fromkeys(keys)
        except errors.RequestTooLarge, errors.TooManyOperations:
            if batch_size == 1:
                raise
            batch_size //= 2  # the server has lower limits, so repeat with fewer keys
            continue
        for key, response in zip(batch, result.responses, strict=True):
            if isinstance(response, TtlResult) and response.exists:
                deadlines[key] = time.time() + response.ttl if response.ttl else None
        start += batch_size
    return deadlines
