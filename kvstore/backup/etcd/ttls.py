"""The TTLs of keys in a snapshot file of etcd's format, in a bucket that etcd ignores.

NUMBER -> deadline, mod revision, key       in the order of the keys, which may be too long to name a row
"""

from collections.abc import AsyncGenerator, Iterable, Iterator
from typing import Final

from kvstore.backup.etcd import schema
from kvstore.backup.etcd.bbolt.reader import BboltError
from kvstore.mvcc import schema as rows
from kvstore.mvcc.store import Reader, ReadView
from kvstore.mvcc.ttls import NEVER, deadline_row, ttl_rows

_CHUNK: Final = 256
_KEY_AT: Final = 16


def has_ttls(view: Reader) -> bool:
    return bool(view.scan(*ttl_rows(b"", None)).keys(1))


async def file_rows(view: ReadView) -> AsyncGenerator[list[tuple[bytes, bytes]], None]:
    """Yield the rows of the bucket, in chunks."""
    scan = view.scan(*ttl_rows(b"", None))
    count = 0
    while chunk := scan.rows(_CHUNK):
        yield [(schema.pack_u64(number), ttl + row[1:]) for number, (row, ttl) in enumerate(chunk, count)]
        count += len(chunk)


def store_rows(values: Iterable[bytes]) -> Iterator[tuple[bytes, list[tuple[bytes, bytes]]]]:
    """Yield the key and the store's rows for each value of the bucket. Raises BboltError."""
    last = b""
    for value in values:
        ttl = value[:_KEY_AT]
        key = value[_KEY_AT:]
        if key <= last or not 0 < _deadline_of(ttl) < NEVER:
            raise BboltError(f"the TTL of the key {key[:64]!r} is invalid or out of order")
        last = key
        yield key, [(rows.TTL + key, ttl), (deadline_row(_deadline_of(ttl), key), b"")]


def _deadline_of(ttl: bytes) -> int:
    deadline, _ = rows.unpack_pair(ttl)
    return deadline
