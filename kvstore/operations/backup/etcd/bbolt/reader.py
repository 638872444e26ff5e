"""Reads the rows of a bbolt file, which may be corrupt or malicious.

Every page is checked before it is used: its position, its kind, and that its elements lie within the page and do not
overlap. The keys of a bucket must ascend, and only a root page may be empty. These rules ensure that no leaf is read
twice, and that a cycle of pages is soon detected. Only one page is in memory at a time.

The file is not mapped into memory, because a process is killed if its mapped file becomes shorter.

bbolt is etcd's database. A *bucket* is a named B+ tree, and the root tree maps the names to the buckets. Pages 0 and 1
are *meta* pages, which point to the root tree. Any other page of a tree has a header, then fixed-size *elements*, and
then the keys and values to which these point. A large page continues in `overflow` further pages.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple, Self, final

from kvstore.operations.backup.etcd.bbolt import format as fmt
from kvstore.operations.backup.etcd.bbolt.format import BRANCH_ELEMENT, LEAF_ELEMENT, PAGE, PageKind

Row = tuple[bytes, bytes]
_Leaf = tuple[list[Row], list[int]]  # the rows of a page, and the flags of each

PAGE_SIZES: Final = [1 << bits for bits in range(9, 18)]  # 512 bytes to 128 KiB
SPAN_BYTES_MAX: Final = 256 << 20  # the largest multi-page node; far larger than any value that etcd accepts
DEPTH_MAX: Final = 32
_META_BYTES: Final = PAGE.size + fmt.META.size + fmt.CHECKSUM.size


class BboltError(Exception):
    """The file is not a bbolt file, or is corrupt. The message says where."""


class _Meta(NamedTuple):
    page_size: int
    root: int
    pages: int
    txid: int


class _Page(NamedTuple):
    id: int
    kind: int
    length: int  # the number of elements
    data: bytes  # including the page header


@final
class BboltReader:
    """Reads a bbolt file. Use the reader as a context manager. All methods block, and raise BboltError or OSError.

    size: how many bytes of the file belong to the database, or None if all do.
    """

    def __init__(self, path: Path, size: int | None = None) -> None:
        self._file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            self._size = os.fstat(self._file).st_size if size is None else size
            self._meta = self._read_meta()
            self._buckets = self._read_buckets()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        os.close(self._file)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def size_bytes(self) -> int:
        """The size of all pages, including free ones."""
        return self._meta.pages * self._meta.page_size

    @property
    def buckets(self) -> list[bytes]:
        """The names of the buckets, in order."""
        return list(self._buckets)

    def rows(self, bucket: bytes) -> Iterator[list[Row]]:
        """Yield the rows of a bucket in key order, one page at a time. A missing bucket has no rows."""
        value = self._buckets.get(bucket)
        if value is None:
            return
        root, _ = fmt.BUCKET.unpack_from(value)
        is_inline = root == 0
        for rows, flags in self._inline_leaves(bucket, value) if is_inline else self._leaves(root):
            if any(flags):
                key = next(key for (key, _), flag in zip(rows, flags, strict=True) if flag)
                raise BboltError(f"bucket {bucket!r} contains another bucket, {key[:64]!r}")
            yield rows

    # ---- the meta pages and the root

    def _read_meta(self) -> _Meta:
        """Return the newest valid meta page. Page 0 states the page size but may be corrupt, so try every size."""
        metas: list[_Meta] = []
        for offset in (0, *PAGE_SIZES):
            with suppress(BboltError):
                meta = self._meta_at(offset)
                if offset in {0, meta.page_size}:  # a meta page is valid only as page 0 or page 1
                    metas.append(meta)
        if not metas:
            raise BboltError("no valid meta page: this is not a bbolt file, or its beginning is corrupt")

        newest = max(metas, key=lambda meta: meta.txid)
        if newest.pages * newest.page_size > self._size:
            raise BboltError(
                f"it should have {newest.pages} pages of {newest.page_size} bytes, but only {self._size} bytes are here"
            )
        return newest

    def _meta_at(self, offset: int) -> _Meta:
        data = self._pread(offset, _META_BYTES)
        body = data[PAGE.size : PAGE.size + fmt.META.size]
        magic, version, page_size, _, root, _, _, pages, txid = fmt.META.unpack(body)
        _, kind, _, _ = PAGE.unpack_from(data)
        checksum = fmt.CHECKSUM.unpack_from(data, PAGE.size + fmt.META.size)[0]
        is_meta_page = (kind, magic, version) == (PageKind.META, fmt.MAGIC, fmt.VERSION)
        if not is_meta_page or checksum != fmt.checksum(body):
            raise BboltError("not a valid meta page")
        if page_size not in PAGE_SIZES:
            raise BboltError(f"a page size of {page_size} bytes")
        return _Meta(page_size, root, pages, txid)

    def _read_buckets(self) -> dict[bytes, bytes]:
        buckets: dict[bytes, bytes] = {}
        for leaf in self._leaves(self._meta.root):
            for (name, value), flags in zip(*leaf, strict=True):
                if flags != fmt.IS_BUCKET or len(value) < fmt.BUCKET.size:
                    raise BboltError(f"{name[:64]!r} is not a bucket")
                buckets[name] = value
        return buckets

    # ---- pages

    def _pread(self, offset: int, size: int) -> bytes:
        data = os.pread(self._file, size, offset) if offset + size <= self._size else b""
        if len(data) != size:
            raise BboltError(f"the file ends within the page at byte {offset}")
        return data

    def _page(self, page_id: int) -> _Page:
        size = self._meta.page_size
        if not 2 <= page_id < self._meta.pages:
            raise BboltError(f"a tree refers to page {page_id} of {self._meta.pages}")
        data = self._pread(page_id * size, size)
        stored_id, kind, count, overflow = PAGE.unpack_from(data)
        if stored_id != page_id:
            raise BboltError(f"page {page_id} has the number {stored_id}")
        if overflow:
            span = (1 + overflow) * size
            if page_id + overflow >= self._meta.pages or span > SPAN_BYTES_MAX:
                raise BboltError(f"page {page_id} claims to overflow into {overflow} more")
            data += self._pread((page_id + 1) * size, span - size)
        return _Page(page_id, kind, count, data)

    def _leaves(self, root: int) -> Iterator[_Leaf]:
        """Yield the leaves of a tree. None is empty."""
        last_key = b""
        waiting = [(root, 0)]  # a stack of the pages that are still to be read, with their depths
        while waiting:
            page_id, depth = waiting.pop()
            if depth > DEPTH_MAX:
                raise BboltError(f"page {page_id} is more than {DEPTH_MAX} levels deep")
            page = self._page(page_id)
            if page.kind == PageKind.BRANCH:
                waiting += [(child, depth + 1) for child in reversed(self._children(page))]
                continue
            if page.kind != PageKind.LEAF:
                raise BboltError(f"page {page_id} is neither a branch nor a leaf: its flags are {page.kind:#x}")
            if page.length:
                rows, flags = _parse_leaf(page, last_key)
                last_key, _ = rows[-1]
                yield rows, flags
            elif depth:  # only the root may be empty
                raise BboltError(f"page {page_id} is empty")

    def _children(self, page: _Page) -> list[int]:
        if not page.length:
            raise BboltError(f"page {page.id} is empty")
        children: list[int] = []
        last_key = b""
        elements, first, last = _elements(page, BRANCH_ELEMENT)
        for element_offset, (key_distance, key_size, child) in elements:
            start = element_offset + key_distance
            if start < first or start + key_size > last:
                raise _outside(page)
            key = page.data[start : start + key_size]
            if children and key <= last_key:
                raise BboltError(f"the keys of page {page.id} do not ascend")
            last_key = key
            children.append(child)
        return children

    def _inline_leaves(self, bucket: bytes, value: bytes) -> Iterator[_Leaf]:
        """Yield the rows of an inline bucket: a small bucket whose only page is stored inside `value`."""
        data = value[fmt.BUCKET.size :]
        if len(data) < PAGE.size:
            raise BboltError(f"bucket {bucket!r} has no page")
        _, kind, count, overflow = PAGE.unpack_from(data)
        if kind != PageKind.LEAF or overflow:
            raise BboltError(f"the page of bucket {bucket!r} is not a leaf")
        if count:
            yield _parse_leaf(_Page(id=0, kind=kind, length=count, data=data), last_key=b"")  # the page has no id


def _elements(page: _Page, element: Struct) -> tuple[Iterator[tuple[int, tuple[int, ...]]], int, int]:
    """Return the elements of a page as (offset, fields), and the offsets between which their keys and values lie."""
    end = PAGE.size + page.length * element.size
    if end > len(page.data):
        raise BboltError(f"page {page.id} cannot hold {page.length} elements")
    fields = element.iter_unpack(page.data[PAGE.size : end])
    return zip(range(PAGE.size, end, element.size), fields, strict=True), end, len(page.data)


def _outside(page: _Page) -> BboltError:
    return BboltError(f"an element of page {page.id} is outside of it")


def _parse_leaf(page: _Page, last_key: bytes) -> _Leaf:
    """Parse a leaf, whose keys must ascend, and be greater than `last_key`."""
    rows = []
    all_flags = []
    data = page.data
    bytes_left = len(data)  # byte budget for keys and values, so that overlapping elements cannot exhaust memory
    elements, first, last = _elements(page, LEAF_ELEMENT)
    for element_offset, (flags, key_distance, key_size, value_size) in elements:
        start = element_offset + key_distance
        middle = start + key_size
        end = middle + value_size
        bytes_left -= end - start
        if bytes_left < 0:
            raise BboltError(f"the elements of page {page.id} overlap")
        if start < first or end > last:
            raise _outside(page)
        key = data[start:middle]
        if key <= last_key:
            raise BboltError(f"the keys of page {page.id} do not ascend")
        last_key = key
        rows.append((key, data[middle:end]))
        all_flags.append(flags)
    return rows, all_flags
