"""`kvctl snapshot save` and `status`. `kvctl snapshot restore` is in kvstore/cli/restore.py."""

from contextlib import aclosing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from kvstore.cli.progress import Progress
from kvstore.kvctl.commands.backup.arguments import Stale, check_output
from kvstore.kvctl.context import Context, SimpleOrJson
from kvstore.kvctl.failures import Failure, reported
from kvstore.kvctl.formats import say, size, write_fields
from kvstore.kvctl.settings import WriteOut
from kvstore.kvctl.standard_output import is_stdout, open_output, printing_beside
from kvstore.operations.backup.complete import disk
from kvstore.operations.backup.complete.archive import Archive, is_backup

if TYPE_CHECKING:
    from kvstore.operations.backup.etcd.file import SnapshotStatus

OMISSIONS_NOTE: Final = (
    "Note: a snapshot leaves out the time and the user of each change, and the history before the last compaction "
    "except for messages and kept prefixes. It has no idempotency keys. In etcd, keys with a TTL never expire, and "
    "tasks, schedules and quotas are ignored. `kvctl backup create` saves everything in a kvstore cluster."
)


async def snapshot_save(
    context: SimpleOrJson,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The file to write or replace, or - for stdout.")],
    stale: Stale = False,
) -> None:
    """Save a snapshot in etcd's format. For a complete copy of a kvstore cluster, use `kvctl backup create`.

    It has the keys with their revisions since the last compaction, TTLs, leases, users, tasks, messages and the
    retention policy. etcd ignores the TTLs. It leaves out older history, and each change's time and user.

    `kvstore restore` or `etcdutl snapshot restore` creates a new cluster from the file. It is named FILE.part until it
    is complete.

    Example:

    kvctl snapshot save backup.db --endpoints 127.0.0.1:2379
    """
    with reported(str(file)):
        check_output(file)
    written = 0
    with (
        reported(str(file)),
        open_output(file, disk.replacing) as out,
        Progress("save", total=None, in_bytes=True) as progress,
    ):
        async with aclosing(context.client.snapshot(stale=stale)) as parts:
            async for part in parts:
                if not written:  # the first part reveals the total size
                    if not is_stdout(file):
                        disk.check_room(file.parent, len(part.blob) + part.remaining, "save the snapshot")
                    progress.begin(len(part.blob) + part.remaining)
                out.write(part.blob)
                written += len(part.blob)
                progress.advance(len(part.blob))
    with printing_beside(file):
        context.show({"file": str(file), "size": written}, f"Snapshot saved at {file}")
    say(OMISSIONS_NOTE)


async def snapshot_status(
    context: Context,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A kvstore or etcd snapshot file.")],
) -> None:
    """Check a snapshot file, and print its hash, newest revision, number of keys and size, as etcdutl does.

    Example:

    kvctl snapshot status backup.db -w table
    """
    with reported(str(file)):
        is_kvstore_backup = is_backup(str(file))
        status = _backup_status(file) if is_kvstore_backup else _snapshot_status(file)
    if is_kvstore_backup:
        say(f"Note: {file} is a complete backup, whose keys are not counted. See `kvctl backup verify`.")
    hash_ = status.hash
    revision = status.revision
    keys = status.total_keys
    bytes_ = status.total_size
    if context.write_out is WriteOut.FIELDS:
        write_fields(Hash=hash_, Revision=revision, Keys=keys, Size=bytes_)
    else:
        document = {"hash": hash_, "revision": revision, "totalKey": keys, "totalSize": bytes_}
        titles = ("HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE")
        context.show_rows(document, titles, [(f"{hash_:x}", revision, keys, size(bytes_))])


def _snapshot_status(file: Path) -> SnapshotStatus:
    from kvstore.operations.backup.etcd.file import SnapshotFileError, database_bytes, has_hash, status, verify

    try:
        is_hashed = has_hash(file.stat().st_size)  # a copy of etcd's member/snap/db has no hash
        passes = 2 if is_hashed else 1
        with Progress("read", passes * database_bytes(file), in_bytes=True) as progress:
            if is_hashed:
                verify(file, progress.advance)
            return status(file, progress.advance)
    except SnapshotFileError as error:
        raise Failure(str(error)) from None


def _backup_status(file: Path) -> SnapshotStatus:
    """Return the status of a complete backup.

    `snapshot status` accepts such files because scripts run it on scheduled backups.
    """
    from kvstore.operations.backup.etcd.file import SnapshotStatus

    with file.open("rb") as source, Progress("read", file.stat().st_size, in_bytes=True) as progress:
        archive = Archive(source, str(file))
        for block in archive.decoder.blocks():  # reading all blocks computes the checksum
            progress.advance(len(block))
    return SnapshotStatus(
        hash=archive.decoder.checksum & 0xFFFFFFFF,  # a snapshot's hash has 32 bits
        revision=archive.header.revision,
        total_keys=0,  # a backup's keys are not counted
        total_size=archive.header.store_bytes,
    )
