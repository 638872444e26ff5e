"""`kvctl snapshot save` and `status`. `kvctl snapshot restore` is kvstore/cli/restore.py."""

import os
from collections.abc import Iterator
from contextlib import aclosing, contextmanager
from pathlib import Path
from typing import IO, Annotated

import typer

from kvstore.cli.progress import Progress
from kvstore.kvctl.failures import Failure
from kvstore.kvctl.formats import size, write, write_json, write_table
from kvstore.kvctl.session import Session
from kvstore.kvctl.settings import WriteOut


async def snapshot_save(
    session: Session,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The file to write. An existing file is replaced.")],
) -> None:
    """Save a snapshot of one member: keys, their revisions since the last compaction, leases and users.

    `kvstore restore` or `etcdutl snapshot restore` creates a new cluster from the file. It is named FILE.part until it
    is complete.

    Example:

    kvctl snapshot save backup.db --endpoints 127.0.0.1:2379
    """
    session.simple_or_json("snapshot save")
    size = 0
    with _partial_file(file) as out, Progress("save", None, in_bytes=True) as progress:
        async with session.client() as client, aclosing(client.snapshot()) as parts:
            async for piece in parts:
                if not size:
                    progress.begin(len(piece.blob) + piece.remaining)
                out.write(piece.blob)
                size += len(piece.blob)
                progress.advance(len(piece.blob))
    if session.write_out is WriteOut.JSON:
        write_json({"file": str(file), "size": size})
    else:
        write(f"Snapshot saved at {file}")


@contextmanager
def _partial_file(file: Path) -> Iterator[IO[bytes]]:
    """Yield FILE.part, which replaces FILE when the block exits, or is deleted if the block fails."""
    part = file.with_name(file.name + ".part")
    try:
        with open(part, "wb", opener=_private) as out:
            yield out
            out.flush()
            os.fsync(out.fileno())
        part.replace(file)
        sync_folder(file.parent)
    except BaseException:
        part.unlink(missing_ok=True)
        raise


def _private(path: str, flags: int) -> int:
    """Create the file readable only by its owner, because it contains values and password hashes."""
    return os.open(path, flags, 0o600)


async def snapshot_status(
    session: Session,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A kvstore or etcd snapshot file.")],
) -> None:
    """Check a snapshot file, and print its hash, newest revision, number of keys and size, as etcdutl does.

    Example:

    kvctl snapshot status backup.db -w table
    """
    from kvstore.backup.file import SnapshotFileError, database_bytes, has_hash, status, verify

    try:
        is_hashed = has_hash(file.stat().st_size)  # a copy of etcd's member/snap/db has no hash
        with Progress("read", database_bytes(file) * (1 + is_hashed), in_bytes=True) as progress:
            if is_hashed:
                verify(file, progress.advance)
            found = status(file, progress.advance)
    except SnapshotFileError as error:
        raise Failure(str(error)) from None
    if session.write_out is WriteOut.JSON:
        write_json(
            {
                "hash": found.hash,
                "revision": found.revision,
                "totalKey": found.total_keys,
                "totalSize": found.total_size,
            }
        )
    elif session.write_out is WriteOut.FIELDS:
        write(f'"Hash" : {found.hash}')
        write(f'"Revision" : {found.revision}')
        write(f'"Keys" : {found.total_keys}')
        write(f'"Size" : {found.total_size}')
    else:
        row = (f"{found.hash:x}", str(found.revision), str(found.total_keys), size(found.total_size))
        if session.write_out is WriteOut.TABLE:
            write_table(("HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE"), [row])
        else:
            write(", ".join(row))


def sync_folder(path: Path) -> None:
    """Fsync a directory, which makes its entries durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
