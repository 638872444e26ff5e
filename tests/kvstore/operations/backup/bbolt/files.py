"""Writes and reads whole bbolt files, for tests."""

from pathlib import Path

from kvstore.operations.backup.etcd.bbolt.reader import BboltReader
from kvstore.operations.backup.etcd.bbolt.writer import HEAD_BYTES, BboltWriter

Buckets = dict[bytes, dict[bytes, bytes]]


def encode(buckets: Buckets, take_every: int = 1) -> bytes:
    writer = BboltWriter()
    parts: list[bytes] = []
    for name, rows in buckets.items():
        writer.begin(name)
        for number, (key, value) in enumerate(sorted(rows.items())):
            writer.add([(key, value)])
            if number % take_every == 0:
                parts.append(writer.take())
    head = writer.finish()
    parts.append(writer.take())
    assert len(head) == HEAD_BYTES
    return b"".join([head, *parts])


def decode(path: Path, size: int | None = None) -> Buckets:
    """Read all buckets of a file. Raises BboltError if the file is corrupt."""
    found: Buckets = {}
    with BboltReader(path, size) as reader:
        for name in reader.buckets:
            found[name] = {key: value for rows in reader.rows(name) for key, value in rows}
    return found
