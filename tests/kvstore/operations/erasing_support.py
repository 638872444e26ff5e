"""Helpers that search a member's files and store rows for a value."""

import secrets
from collections.abc import Iterator
from pathlib import Path

from kvstore.store.state.mvcc.engine import Engine
from tests.kvstore.store.live import LiveMember
from tests.support.waiting import until

SECRET = secrets.token_hex(12).encode()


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


async def finished(members: list[LiveMember], number: int = 1) -> None:
    await until(lambda: all(one.server.eraser.finished == number or one.failed for one in members), "the erasure")
    for member in members:
        assert member.failed is None
        assert files_with(member.config.data_dir, SECRET) == []
        assert rows_with(member.server.store.engine, SECRET) == []
