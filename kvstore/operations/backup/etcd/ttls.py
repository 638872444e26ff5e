"""The TTLs of keys in a snapshot file of etcd's format, in a bucket that etcd ignores.

    NUMBER -> deadline (8 bytes), mod revision (8 bytes), key

A key may be too long to name a row of the file, so the rows are numbered in the order of the keys. The first two fields
are the *stored TTL*, exactly as the store has it.
"""

from collections.abc import AsyncGenerator, Iterable, Iterator
from typing import Final

from kvstore.operations.backup.etcd import schema
from kvstore.operations.backup.etcd.bbolt.reader import BboltError
from kvstore.store.state.mvcc import schema as store_schema
from kvstore.store.state.mvcc.store import Reader, ReadView
from kvstore.store.state.mvcc.ttls import NEVER, deadline_row, ttl_rows

_CHUNK: Final = 256
_KEY_AT: Final = 16  # where the key begins in a value of the bucket


def has_ttls(view: Reader) -> bool:
    return bool(view.scan(*ttl_rows(b"", None)).keys(1))


async def file_rows(view: ReadView) -> AsyncGenerator[list[tuple[bytes, bytes]]]:
    """Yield the rows of the bucket, in chunks."""
    scan = view.scan(*ttl_rows(b"", None))
    count = 0
    while chunk := scan.rows(_CHUNK):
        values = [stored_ttl + row.removeprefix(store_schema.TTL) for row, stored_ttl in chunk]
        yield [(schema.pack_u64(number), value) for number, value in enumerate(values, start=count)]
        count += len(chunk)


def store_rows(values: Iterable[bytes]) -> Iterator[tuple[bytes, list[tuple[bytes, bytes]]]]:
    """Yield the key and the store's rows for each value of the bucket. Raises BboltError."""
    previous_key = b""
    for value in values:
        stored_ttl = value[:_KEY_AT]
        key = value[_KEY_AT:]
        if key <= previous_key or not 0 < _deadline_of(stored_ttl) < NEVER:
            raise BboltError(f"the TTL of the key {key[:64]!r} is invalid or out of order")
        previous_key = key
        # The store has one row to find the TTL by its key, and an empty one that orders the keys by deadline.
        yield key, [(store_schema.TTL + key, stored_ttl), (deadline_row(_deadline_of(stored_ttl), key), b"")]


def _deadline_of(stored_ttl: bytes) -> int:
    deadline, _ = store_schema.unpack_pair(stored_ttl)
    return deadline
