"""What is in a bbolt file. All numbers are little-endian.

    page 0, 1   meta: the page of the root, the number of pages, a checksum. The valid one with the higher txid counts
    others      the freelist, and the branch and leaf pages of trees. A large page also takes the next `overflow` pages

    page        id u64, flags u16, count u16, overflow u32, then the elements, then their keys and values
    leaf        an element: flags u32 (1: a bucket), pos u32, ksize u32, vsize u32   pos: from the element to its key
    branch      an element: pos u32, ksize u32, page u64                             with the first key below that page
    bucket      a value in a leaf: root u64, sequence u64. If root is 0, the bucket's only page follows here

The root is a tree that has the names of the buckets as its keys.
"""

from enum import IntEnum
from struct import Struct
from typing import Final

MAGIC: Final = 0xED0CDAED
VERSION: Final = 2
PAGE_BYTES: Final = 4096  # the page size of the files written here, and of etcd's on nearly all machines

PAGE: Final = Struct("<QHHI")
LEAF_ELEMENT: Final = Struct("<IIII")
BRANCH_ELEMENT: Final = Struct("<IIQ")
ELEMENT_BYTES: Final = 16  # the size of either kind of element
BUCKET: Final = Struct("<QQ")
# A meta page, before its checksum: magic, version, page size, flags, root, root's sequence, freelist, pages, txid.
META: Final = Struct("<IIIIQQQQQ")
CHECKSUM: Final = Struct("<Q")

KEY_BYTES_MAX: Final = 32768
VALUE_BYTES_MAX: Final = 2**31 - 2

IS_BUCKET: Final = 1  # a flag of an element in a leaf


class PageKind(IntEnum):
    BRANCH = 0x01
    LEAF = 0x02
    META = 0x04
    FREELIST = 0x10


def checksum(meta: bytes) -> int:
    """FNV-1a, 64 bits."""
    value = 0xCBF29CE484222325
    for byte in meta:
        value = (value ^ byte) * 0x100000001B3 & 0xFFFFFFFFFFFFFFFF
    return value
