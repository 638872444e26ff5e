"""`kvctl backup create`: stream a complete backup from a member into a local file or to standard output."""

from collections.abc import AsyncIterator
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated

import typer

from kvstore.cli.progress import Progress
from kvstore.client.errors import Unimplemented
from kvstore.common.fsync import write_behind
from kvstore.kvctl.commands.backup.arguments import KeyFile, Stale, check_output
from kvstore.kvctl.commands.backup.output import print_result
from kvstore.kvctl.context import SimpleOrJson
from kvstore.kvctl.failures import Failure, reported, usage
from kvstore.kvctl.formats import escaped, say
from kvstore.kvctl.standard_output import is_stdout, open_output, printing_beside
from kvstore.operations.backup.complete import disk
from kvstore.operations.backup.complete.archive import KIND, Header, Listed
from kvstore.operations.backup.complete.codec import Recoder, read_key

if TYPE_CHECKING:
    from kvstore.client.types import SnapshotPart


async def backup_create(
    context: SimpleOrJson,
    file: Annotated[str, typer.Argument(metavar="FILE", help="The file to write or replace, or - for stdout.")],
    key_file: KeyFile = None,
    stale: Stale = False,
) -> None:
    """Save everything that the cluster holds: keys, history, messages, tasks, users and the retention policy.

    The file is compressed and checksummed, and is named FILE.part until it is complete. With --key-file it is encrypted
    on this machine. `kvstore restore --from FILE` creates a new cluster from it.

    Examples:

    kvctl backup create backup.db

    kvctl backup create - | ssh vault 'cat > backup.db'
    """
    if "://" in file:
        raise usage("backup create writes a local file; to write to a URL, see `kvctl job run --help`")

    path = Path(file)
    with reported(file):
        encryption_key = read_key(key_file)
        check_output(path, key_file)
        with open_output(path, disk.replacing) as out:
            async with aclosing(context.client.backup(stale=stale)) as parts:
                header, size = await _download(parts, out, path, encryption_key)

    if not header.is_current:
        say(f"Warning: member {escaped(header.member)} could not reach a majority, so it may lack the newest writes.")
    with printing_beside(path):
        print_result(context, "Backup saved at", Listed(file, size, header, is_encrypted=encryption_key is not None))


async def _download(
    parts: AsyncIterator[SnapshotPart], out: IO[bytes], path: Path, encryption_key: bytes | None
) -> tuple[Header, int]:
    """Write the streamed backup to `out`, which stands for `path`, and return the backup's header and size."""
    first_part = await _receive_first_part(parts)
    # The recoder turns the received stream into the file's bytes, which are encrypted if there is a key.
    recoder = Recoder(first_part.blob, "the received backup", KIND, encryption_key)
    header = Header.from_json(recoder.header)
    remaining = header.store_bytes
    is_file = not is_stdout(path)
    write = partial(write_behind, out) if is_file else out.write
    if is_file:
        disk.check_room(path.parent, remaining)
    size = out.write(recoder.start)

    with Progress("backup", remaining, in_bytes=True) as progress:
        async for part in parts:
            if is_file:
                disk.check_room(path.parent, len(part.blob))
            for data in recoder.add(part.blob):
                write(data)
                size += len(data)
            progress.advance(remaining - part.remaining)
            remaining = part.remaining

    if not recoder.is_complete:
        raise Failure("the received backup is incomplete; try again")
    return header, size


async def _receive_first_part(parts: AsyncIterator[SnapshotPart]) -> SnapshotPart:
    try:
        return await anext(parts)
    except Unimplemented:
        raise Failure("this member cannot create complete backups; use `kvctl snapshot save`") from None
