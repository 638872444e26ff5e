"""Encodes arbitrary strings as the segments of a key, and reads such keys a page at a time."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Self
from urllib.parse import unquote_to_bytes

from kvstore.client import Client, KeyValue
from kvstore.client.types import prefix_end

# Keys per page. Even with maximum-size values, a page fits in a member's default response memory limit.
PAGE_KEYS: Final = 32
PAGE_KEYS_WITHOUT_VALUES: Final = 1000
CONCURRENT_CALLS: Final = 64


def segment(text: str) -> bytes:
    """Encode any text as one segment of a path. A segment is never empty and contains no slash.

    For example, "a/b" becomes "a%2Fb". The empty text becomes a lone "%", which no other text does.
    """
    if not text:
        return b"%"
    return text.encode(errors="surrogatepass").replace(b"%", b"%25").replace(b"/", b"%2F")


def text_of(encoded: bytes) -> str:
    """Decode a segment."""
    if encoded == b"%":
        return ""
    return unquote_to_bytes(encoded).decode(errors="surrogatepass")


def folder(*texts: str) -> bytes:
    """Encode each text as a path segment, and join the segments with a slash after each."""
    return b"".join(segment(text) + b"/" for text in texts)


def root(prefix: str) -> bytes:
    """Return a backend's prefix with a final slash, so that "app" does not include the keys of "app2"."""
    if not prefix:
        raise ValueError("prefix must not be empty")
    return prefix.removesuffix("/").encode() + b"/"


async def map_concurrently[T, R](call: Callable[[T], Awaitable[R]], items: Sequence[T]) -> list[R]:
    """Return the result of `call` for each item, with up to `CONCURRENT_CALLS` calls at a time.

    Members batch concurrent calls anyway, and unlike a transaction, separate calls have no limit on count or total
    size.
    """
    results: list[R] = []
    for start in range(0, len(items), CONCURRENT_CALLS):
        calls = [call(item) for item in items[start : start + CONCURRENT_CALLS]]
        # Wait for all calls even if one fails, so that no write is still under way when the caller sees the error.
        for result in await asyncio.gather(*calls, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
            results.append(result)
    return results


class Scan:
    """Iterates over the keys with a prefix in ascending order. Each page is read at the current revision.

    start: the first key to read, if it is not the prefix.
    expected: how many keys the caller probably needs. The first page has no more, and later pages grow.
    """

    def __init__(
        self, client: Client, prefix: bytes, *, start: bytes = b"", expected: int | None = None, keys_only: bool = False
    ) -> None:
        self._client = client
        self._next_key = max(prefix, start)
        self._end = prefix_end(prefix)
        self._keys_only = keys_only
        self._limit_max = PAGE_KEYS_WITHOUT_VALUES if keys_only else PAGE_KEYS
        self._limit = self._limit_max
        if expected is not None:
            self._limit = max(1, min(expected, self._limit_max))
        self._page: deque[KeyValue] = deque()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> KeyValue:
        if not self._page and self._next_key < self._end:
            page = await self._client.get(self._next_key, self._end, limit=self._limit, keys_only=self._keys_only)
            self._page.extend(page.kvs)
            # Appending a zero byte gives the smallest key after the page.
            self._next_key = page.kvs[-1].key + b"\0" if page.more else self._end
            self._limit = min(2 * self._limit, self._limit_max)
        if not self._page:
            raise StopAsyncIteration
        return self._page.popleft()

    def skip(self, prefix: bytes) -> None:
        """Continue after all keys with this prefix."""
        end = prefix_end(prefix)
        skipped = 0
        while self._page and self._page[0].key < end:
            self._page.popleft()
            skipped += 1
        # The skip discarded the rest of the page. Later skips probably will too, so read short pages.
        if skipped and not self._page:
            self._limit = 2
        self._next_key = max(self._next_key, end)
