"""Helpers that search a member's files and store rows for a value."""

from collections.abc import Iterator
from pathlib import Path

from kvstore.mvcc.engine import Engine


def files_with(folder: Path, secret: bytes) -> list[str]:
    """Return the files that contain `secret`. Use a random secret, so that compression does not change its bytes."""

    def holds(path: Path) -> bool:
        try:
            return path.is_file() and secret in path.read_bytes()
        except FileNotFoundError:  # a running member may delete the file meanwhile
            return False

    return sorted(str(path.relative_to(folder)) for path in folder.rglob("*") if holds(path))


def all_rows(engine: Engine) -> Iterator[tuple[bytes, bytes]]:
    iterator = engine.iterator()
    iterator.seek(b"")
    while (row := iterator.key()) is not None:
        yield row, iterator.value()
        iterator.next()


def rows_with(engine: Engine, secret: bytes) -> list[bytes]:
    return [row for row, value in all_rows(engine) if secret in value]
