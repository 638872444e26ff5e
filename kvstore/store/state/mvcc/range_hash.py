"""Hashes of ranges of keys, so that members can tell which of their keys differ and not only that some do.

One member splits its keys into ranges of a limited size, which end at "f", "p" and so on. Another member hashes the
ranges with the same ends. Where two hashes differ, `hash_keys` shows which keys are the cause.
"""

from collections.abc import AsyncGenerator
from struct import Struct
from typing import Final, NamedTuple, final
from zlib import crc32

from kvstore.store.state.mvcc.key_hash import KeyHash, hash_keys
from kvstore.store.state.mvcc.view import ReadView

__all__ = ["KeyHash", "RangeHash", "hash_keys", "hash_ranges"]

RANGE_VERSIONS: Final = 1000  # once a range has this many versions, it ends at the next key boundary
RANGE_BYTES: Final = 1 << 20  # a hashed range also ends at this size
# A range with this end has no upper bound.
_NO_END: Final = b""
_HASH: Final = Struct(">I?")  # a key's hash, and whether the key is corrupt


class RangeHash(NamedTuple):
    end: bytes  # the first key after the range; b"" if there is none
    hash: int
    damaged: bool


@final
class _RangeHasher:
    """Combines the hashes of the keys of one range."""

    def __init__(self) -> None:
        self._checksum = 0
        self._damaged = False
        self._version_count = 0
        self._bytes = 0

    @property
    def is_full(self) -> bool:
        return self._version_count >= RANGE_VERSIONS or self._bytes >= RANGE_BYTES

    def add(self, key_hash: KeyHash) -> None:
        if key_hash.damaged:
            self._damaged = True
        elif not key_hash.versions:
            return  # other members may already have deleted the rows of a key without a readable version
        self._checksum = crc32(_HASH.pack(key_hash.hash, key_hash.damaged), self._checksum)
        self._version_count += key_hash.versions
        self._bytes += key_hash.bytes

    def result(self, end: bytes) -> RangeHash:
        return RangeHash(end, self._checksum, self._damaged)


def hash_ranges(
    view: ReadView, low: bytes, ends: list[bytes], compact_revision: int, revision: int
) -> AsyncGenerator[RangeHash]:
    """Hash consecutive ranges, starting at `low`. `ends` lists their exclusive ends; if empty, split by size."""
    if ends:
        return _split_at_ends(hash_keys(view, low, ends[-1], compact_revision, revision), ends)
    return _split_by_size(hash_keys(view, low, _NO_END, compact_revision, revision))


async def _split_by_size(key_hashes: AsyncGenerator[KeyHash]) -> AsyncGenerator[RangeHash]:
    hasher = _RangeHasher()
    async for key_hash in key_hashes:
        hasher.add(key_hash)
        if hasher.is_full:
            yield hasher.result(key_hash.key + b"\0")
            hasher = _RangeHasher()
    yield hasher.result(_NO_END)


async def _split_at_ends(key_hashes: AsyncGenerator[KeyHash], ends: list[bytes]) -> AsyncGenerator[RangeHash]:
    key_hash = await anext(key_hashes, None)
    for end in ends:
        hasher = _RangeHasher()
        while key_hash is not None and _is_before(key_hash.key, end):
            hasher.add(key_hash)
            key_hash = await anext(key_hashes, None)
        yield hasher.result(end)


def _is_before(key: bytes, end: bytes) -> bool:
    return end == _NO_END or key < end
