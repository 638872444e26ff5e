"""Writes a bbolt file from rows in key order, in a single pass.

Trees grow from the leaves up: a full leaf becomes a page at once, and its first key goes into the branch above it, and
so on. Memory holds only one page per level, and the pages that `take` has not returned yet. Pages 0 to 2 are
written last, because they say where the root is. They are the beginning of the file, so it must be seekable.

    writer = BboltWriter()
    writer.begin(b"key")
    writer.add(rows) ...                now and then, append writer.take() to the file, starting at offset HEAD_BYTES
    head = writer.finish()              append the last writer.take(), then write `head` at 0

A *bucket* is a named B+ tree. A page has a header (id, kind, number of elements, number of overflow pages), then
fixed-size *elements*, and then the keys and values to which these point.
"""

import math
from collections.abc import Iterable
from itertools import chain
from typing import Any, Final, final

from kvstore.operations.backup.etcd.bbolt import format as fmt
from kvstore.operations.backup.etcd.bbolt.format import BRANCH_ELEMENT, LEAF_ELEMENT, PAGE, PAGE_BYTES, PageKind

HEAD_BYTES: Final = 3 * PAGE_BYTES  # two meta pages and the freelist page
_FREELIST_PAGE: Final = 2
_PAGE_CAPACITY: Final = PAGE_BYTES - PAGE.size
_NO_FLAGS: Final = 0
_SEQUENCE: Final = 0  # a bucket's counter for generated keys, which is not used here


def _encode_leaf(rows: list[tuple[bytes, bytes]], flags: int) -> list[bytes]:
    """Return what follows a page's header: all elements, and then their keys and values."""
    elements = []
    key_distance = fmt.ELEMENT_BYTES * len(rows)  # an element locates its key relative to itself
    for key, value in rows:
        key_size, value_size = len(key), len(value)
        elements.append(LEAF_ELEMENT.pack(flags, key_distance, key_size, value_size))
        key_distance += key_size + value_size - fmt.ELEMENT_BYTES
    return [*elements, *chain.from_iterable(rows)]


def _encode_branch(children: list[tuple[bytes, int]]) -> list[bytes]:
    elements = []
    key_distance = fmt.ELEMENT_BYTES * len(children)
    for key, page_id in children:
        elements.append(BRANCH_ELEMENT.pack(key_distance, len(key), page_id))
        key_distance += len(key) - fmt.ELEMENT_BYTES
    return elements + [key for key, _ in children]


def _empty_header(page_id: int, kind: PageKind) -> bytes:
    """Encode the header of a page with no elements and no overflow pages."""
    return PAGE.pack(page_id, kind, 0, 0)


@final
class _Level:
    """The page that is being filled on one level of a tree."""

    __slots__ = ("items", "size")

    def __init__(self) -> None:
        self.items: list[tuple[bytes, Any]] = []  # keys, with values in a leaf and with page IDs in a branch
        self.size = 0  # total bytes of the elements, including their keys and values


@final
class BboltWriter:
    """Takes rows bucket by bucket, in ascending order of their keys. Raises ValueError if the order is wrong."""

    def __init__(self) -> None:
        self._page_count = HEAD_BYTES // PAGE_BYTES
        self._ready: list[bytes] = []
        self._roots: dict[bytes, int] = {}  # the root page of each finished bucket
        self._bucket: bytes | None = None
        self._levels = [_Level()]  # one for each level of the tree, beginning with the leaves
        self._last_key = b""  # the key that was added last
        self.ready_bytes = 0  # the size of what `take` would return

    def begin(self, bucket: bytes) -> None:
        """Begin a bucket: rows that are added from now on belong to it."""
        if bucket in self._roots or bucket == self._bucket:
            raise ValueError(f"there are two buckets {bucket!r}")
        self._end_bucket()
        self._bucket = bucket

    def add(self, rows: Iterable[tuple[bytes, bytes]]) -> None:
        assert self._bucket is not None, "rows belong to a bucket"
        self._add(rows)

    def _add(self, rows: Iterable[tuple[bytes, bytes]]) -> None:
        leaves = self._levels[0]
        for row in rows:
            key, value = row
            if key <= self._last_key:
                raise ValueError(f"key {key[:64]!r} is empty or not greater than the one before it")
            size = len(key) + len(value) + fmt.ELEMENT_BYTES
            if leaves.size + size > _PAGE_CAPACITY:  # always true of a row that is too large
                if len(key) > fmt.KEY_BYTES_MAX or len(value) > fmt.VALUE_BYTES_MAX:
                    raise ValueError(f"the row of key {key[:64]!r} is too large for bbolt")
                if leaves.items:
                    self._flush(height=0)
            self._last_key = key
            leaves.items.append(row)
            leaves.size += size

    def _flush(self, height: int) -> None:
        """Write the full page of level `height`, and add a reference to that page to the level above."""
        level = self._levels[height]
        page_id = self._write(level, leaf=height == 0)
        first_key, _ = level.items[0]
        level.items = []
        level.size = 0

        if height + 1 == len(self._levels):
            self._levels.append(_Level())
        parent = self._levels[height + 1]
        size = len(first_key) + fmt.ELEMENT_BYTES
        # Write a branch page only once it has at least two children. Otherwise, very long keys could give every level
        # as many pages as the level below, and the tree would never end in a single root.
        if parent.size + size > _PAGE_CAPACITY and len(parent.items) > 1:
            self._flush(height + 1)
        parent.items.append((first_key, page_id))
        parent.size += size

    def _write(self, level: _Level, *, leaf: bool) -> int:
        """Encode the page that `level` has collected, queue it for `take`, and return its page ID."""
        pages = math.ceil((PAGE.size + level.size) / PAGE_BYTES)
        page_id = self._page_count
        self._page_count += pages
        kind = PageKind.LEAF if leaf else PageKind.BRANCH
        overflow_pages = pages - 1
        flags = fmt.IS_BUCKET if self._bucket is None else _NO_FLAGS  # the root tree's rows are the buckets
        parts = _encode_leaf(level.items, flags) if leaf else _encode_branch(level.items)
        header = PAGE.pack(page_id, kind, len(level.items), overflow_pages)
        page = b"".join([header, *parts]).ljust(pages * PAGE_BYTES, b"\0")
        self._ready.append(page)
        self.ready_bytes += len(page)
        return page_id

    def _end_bucket(self) -> None:
        if self._bucket is not None:
            self._roots[self._bucket] = self._end_tree()
            self._bucket = None

    def _end_tree(self) -> int:
        """Write the unfinished page of each level, and return the id of the root page."""
        height = 0
        while height + 1 < len(self._levels):
            self._flush(height)  # this may add a level
            height += 1
        root = self._write(self._levels[height], leaf=height == 0)
        self._levels = [_Level()]
        self._last_key = b""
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
        # The file's root is one more tree, which maps the names of the buckets to their roots.
        self._add((name, fmt.BUCKET.pack(page, _SEQUENCE)) for name, page in sorted(self._roots.items()))
        root = self._end_tree()
        return (
            self._meta(root, page_id=0)
            + self._meta(root, page_id=1)
            + _empty_header(_FREELIST_PAGE, PageKind.FREELIST).ljust(PAGE_BYTES, b"\0")
        )

    def _meta(self, root: int, page_id: int) -> bytes:
        """Encode a meta page. As in a new bbolt file, the two meta pages differ only in their transaction ID."""
        transaction_id = page_id
        meta = fmt.META.pack(
            fmt.MAGIC,
            fmt.VERSION,
            PAGE_BYTES,
            _NO_FLAGS,
            root,
            _SEQUENCE,
            _FREELIST_PAGE,
            self._page_count,
            transaction_id,
        )
        page = _empty_header(page_id, PageKind.META) + meta + fmt.CHECKSUM.pack(fmt.checksum(meta))
        return page.ljust(PAGE_BYTES, b"\0")
