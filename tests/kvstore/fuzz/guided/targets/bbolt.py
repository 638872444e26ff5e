"""Fuzzes the bbolt reader. Each piece of an input is a page without its trailing zeros.

The target repairs the checksums of the meta pages. A bucket's keys must ascend, its rows must not be larger than the
file, and kvstore's bbolt writer must reproduce them.
"""

from contextlib import suppress

from kvstore.operations.backup.etcd import file
from kvstore.operations.backup.etcd.bbolt import format as fmt
from kvstore.operations.backup.etcd.bbolt.reader import BboltError, BboltReader
from tests.kvstore.fuzz.guided.support import CUT, chunks, scratch
from tests.kvstore.operations.backup.bbolt.files import decode, encode

MODULES = ("kvstore.operations.backup.etcd.bbolt.reader",)
WORDS = (b"\xff\xff\xff\xff", b"\x00\x10\x00\x00")

PAGES_MAX = 64
_CHECKSUM_AT = fmt.PAGE.size + fmt.META.size


def seeds() -> list[bytes]:
    # Trailing zeros make a value fill a page without making the input longer.
    tree = {b"a": {b"k%d" % number: b"v".ljust(3000, b"\0") for number in range(3)}, b"b": {b"k": bytes(5000)}}
    files = [encode({b"key": {bytes(7) + b"\1_" + bytes(8): b"v"}, b"meta": {}}), encode(tree)]
    found = [[page.rstrip(b"\0") for page in chunks(data, fmt.PAGE_BYTES)] for data in files]
    # An inline bucket (one inside its parent's page) is built by hand, because only the real bbolt writes those.
    inline = fmt.BUCKET.pack(0, 0) + _leaf(0, 0, b"v")
    found.append([*found[0][:-1], _leaf(len(found[0]) - 1, fmt.IS_BUCKET, inline)])
    return [CUT.join(pages) for pages in found]


def _leaf(id_: int, flags: int, value: bytes) -> bytes:
    return fmt.PAGE.pack(id_, fmt.PageKind.LEAF, 1, 0) + fmt.LEAF_ELEMENT.pack(flags, 16, 1, len(value)) + b"k" + value


def check(data: bytes) -> bool:
    pages = [bytearray(page.ljust(fmt.PAGE_BYTES, b"\0")) for page in data.split(CUT)[:PAGES_MAX]]
    for meta in pages[:2]:
        fmt.CHECKSUM.pack_into(meta, _CHECKSUM_AT, fmt.checksum(meta[fmt.PAGE.size : _CHECKSUM_AT]))
    with scratch() as folder:
        path = folder / "db"
        size = path.write_bytes(b"".join(pages))
        with suppress(file.SnapshotFileError):
            file.status(path, lambda _: None)
        try:
            with BboltReader(path) as reader:
                found = {name: [row for page in reader.rows(name) for row in page] for name in reader.buckets}
        except BboltError:
            return False
        buckets = {name: dict(rows) for name, rows in found.items()}
        for name, rows in found.items():
            assert rows == sorted(buckets[name].items())
            assert sum(len(key) + len(value) for key, value in rows) <= size
        if all(len(key) <= fmt.KEY_BYTES_MAX for rows in (buckets, *buckets.values()) for key in rows):
            path.write_bytes(encode(buckets))
            assert decode(path) == buckets
    return True
