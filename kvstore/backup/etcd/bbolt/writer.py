"""Writes a bbolt file from rows in key order, in a single pass.

Trees grow from the leaves up: a full leaf becomes a page at once, and its first key goes into the branch above it, and
so on. Memory holds only one page per level, and the pages that `take` has not returned yet. Pages 0 to 2 are
written last, because they say where the root is. They are the beginning of the file, so it must be seekable.

    writer = BboltWriter()
    writer.begin(b"key")
    writer.add(key, value) ...          now and then, append writer.take() to the file; the first goes to HEAD_BYTES
    head = writer.finish()              append the last writer.take(), then write `head` at 0
"""

import math
from typing import Final, final

from kvstore.backup.etcd.bbolt import format as fmt
from kvstore.backup.etcd.bbolt.format import BRANCH_ELEMENT, LEAF_ELEMENT, PAGE, PAGE_BYTES, PageKind

HEAD_BYTES: Final = 3 * PAGE_BYTES  # two meta pages and the freelist page
_FREELIST: Final = 2
_ROOM: Final = PAGE_BYTES - PAGE.size


@final
class _Level:
    """The page that is being filled on one level of a tree."""

    __slots__ = ("items", "size")

    def __init__(self) -> None:
        self.items: list[tuple[bytes, bytes | int, int]] = []  # (key, value or child page ID, flags)
        self.size = 0  # total bytes of the elements, including their keys and values


@final
class BboltWriter:
    """Takes rows bucket by bucket, in ascending order of their keys. Raises ValueError if the order is wrong."""

    def __init__(self) -> None:
        self._pages = HEAD_BYTES // PAGE_BYTES
        self._ready: list[bytes] = []
        self._roots: dict[bytes, int] = {}
        self._bucket: bytes | None = None
        self._levels = [_Level()]  # one for each level of the tree, beginning with the leaves
        self._last = b""  # the key that was added last
        self.ready_bytes = 0  # the size of what `take` would return

    def begin(self, bucket: bytes) -> None:
        """Begin a bucket: rows that are added from now on belong to it."""
        if bucket in self._roots or bucket == self._bucket:
            raise ValueError(f"there are two buckets {bucket!r}")
        self._end_bucket()
        self._bucket = bucket

    def add(self, key: bytes, value: bytes) -> None:
        assert self._bucket is not None, "rows belong to a bucket"
        self._add(key, value, 0)

    def _add(self, key: bytes, value: bytes, flags: int) -> None:
        if not self._last < key:
            raise ValueError(f"key {key[:64]!r} is empty or not greater than the one before it")
        if len(key) > fmt.KEY_BYTES_MAX or len(value) > fmt.VALUE_BYTES_MAX:
            raise ValueError(f"the row of key {key[:64]!r} is too large for bbolt")

        leaves = self._levels[0]
        size = len(key) + len(value) + fmt.ELEMENT_BYTES
        if leaves.size + size > _ROOM and leaves.items:
            self._flush(0)
        self._last = key
        leaves.items.append((key, value, flags))
        leaves.size += size

    def _flush(self, number: int) -> None:
        """Write the full page of level `number`, and add a reference to that page to the level above."""
        level = self._levels[number]
        page = self._write(level, leaf=number == 0)
        first_key, _, _ = level.items[0]
        level.items = []
        level.size = 0

        if number + 1 == len(self._levels):
            self._levels.append(_Level())
        above = self._levels[number + 1]
        size = len(first_key) + fmt.ELEMENT_BYTES
        if above.size + size > _ROOM and len(above.items) > 1:
            self._flush(number + 1)
        above.items.append((first_key, page, 0))
        above.size += size

    def _write(self, level: _Level, *, leaf: bool) -> int:
        """Encode the page that `level` has collected, queue it for `take`, and return its page ID."""
        at = fmt.ELEMENT_BYTES * len(level.items)  # the distance from an element to its key
        heads: list[bytes] = []
        bodies: list[bytes] = []
        for key, value, flags in level.items:
            if isinstance(value, int):
                heads.append(BRANCH_ELEMENT.pack(at, len(key), value))
                bodies.append(key)
                at += len(key) - fmt.ELEMENT_BYTES
            else:
                heads.append(LEAF_ELEMENT.pack(flags, at, len(key), len(value)))
                bodies += (key, value)
                at += len(key) + len(value) - fmt.ELEMENT_BYTES

        pages = math.ceil((PAGE.size + level.size) / PAGE_BYTES)
        id_ = self._pages
        self._pages += pages
        kind = PageKind.LEAF if leaf else PageKind.BRANCH
        parts = [PAGE.pack(id_, kind, len(level.items), pages - 1), *heads, *bodies]
        page = b"".join(parts).ljust(pages * PAGE_BYTES, b"\0")
        self._ready.append(page)
        self.ready_bytes += len(page)
        return id_

    def _end_bucket(self) -> None:
        if self._bucket is not None:
            self._roots[self._bucket] = self._end_tree()
            self._bucket = None

    def _end_tree(self) -> int:
        """Write the unfinished page of each level, and return the id of the root page."""
        number = 0
        while number + 1 < len(self._levels):
            self._flush(number)  # this may add a level
            number += 1
        root = self._write(self._levels[number], leaf=number == 0)
        self._levels = [_Level()]
        self._last = b""
        return root

    def take(self) -> bytes:
        """Return the pages that were completed since the last call, to be appended to the file."""
        ready = b"".join(self._ready)
        self._ready = []
        self.ready_bytes = 0
        return ready

    def finish(self) -> bytes:
        """Finish the file and return its first HEAD_BYTES. Call `take` once more for the last pages."""
        self._end_bucket()
        for name, page in sorted(self._roots.items()):
            self._add(name, fmt.BUCKET.pack(page, 0), fmt.IS_BUCKET)
        root = self._end_tree()
        return (
            self._meta(root, 0)
            + self._meta(root, 1)
            + PAGE.pack(_FREELIST, PageKind.FREELIST, 0, 0).ljust(PAGE_BYTES, b"\0")
        )

    def _meta(self, root: int, number: int) -> bytes:
        """Encode a meta page. As in a new bbolt file, the two meta pages differ only in their transaction ID."""
        meta = fmt.META.pack(fmt.MAGIC, fmt.VERSION, PAGE_BYTES, 0, root, 0, _FREELIST, self._pages, number)
        page = PAGE.pack(number, PageKind.META, 0, 0) + meta + fmt.CHECKSUM.pack(fmt.checksum(meta))
        return page.ljust(PAGE_BYTES, b"\0")
