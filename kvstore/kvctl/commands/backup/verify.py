"""`kvctl backup verify`: check one backup file, or a destination, which is a folder that members back up to."""

from collections.abc import Sequence
from typing import Annotated

import typer

from kvstore.cli.progress import Progress
from kvstore.common.paths import is_dir
from kvstore.kvctl.commands.backup.arguments import KeyFile
from kvstore.kvctl.commands.backup.output import print_result
from kvstore.kvctl.context import SimpleOrJson
from kvstore.kvctl.failures import Failure, reported, usage
from kvstore.kvctl.formats import say
from kvstore.operations.backup.complete.archive import Archive, Listed, is_backup
from kvstore.operations.backup.complete.bucket import Bucket, open_file
from kvstore.operations.backup.complete.codec import read_keys
from kvstore.operations.backup.complete.drivers import BucketError, Transient


async def backup_verify(
    context: SimpleOrJson,
    file: Annotated[
        str, typer.Argument(metavar="FILE", help="The path or s3:// URL of a backup, or of a whole destination.")
    ],
    key_file: KeyFile = None,
    deep: Annotated[
        bool, typer.Option("--deep", help="Also unpack the store into TMPDIR and read every row of it.")
    ] = False,
    delete_corrupt: Annotated[
        bool,
        typer.Option(
            "--delete-corrupt", help="Delete a destination's corrupt files, once the log no longer needs them."
        ),
    ] = False,
) -> None:
    """Check that a backup is complete and unchanged. The exit code is 1 if it is not.

    For a --backup-dir or --backup-url, this reads every backup and every file of the shipped log, and prints which
    moments can be restored. It marks corrupt files there, so that the members report them and take a new base backup.
    --deep also finds corruption that the member's own files had when the backup was taken.

    Examples:

    kvctl backup verify backup.db

    kvctl backup verify s3://backups/prod
    """
    with reported(file):
        encryption_keys = read_keys(key_file)
        if _is_folder(file):
            from kvstore.kvctl.commands.backup.verify_destination import verify_destination

            verify_destination(context, file, encryption_keys, is_deep=deep, delete_corrupt=delete_corrupt)
            return
        if delete_corrupt:
            raise usage("--delete-corrupt needs a destination, not one file")
        archive = _verify_file(file, encryption_keys, is_deep=deep)

    if encryption_keys and not archive.is_encrypted:
        say(f"Warning: {file} is not encrypted, so the key does not prove who wrote it.")
    file_size = archive.decoder.offset  # the decoder has read the whole file
    print_result(context, "Verified", Listed(file, file_size, archive.header, archive.is_encrypted))


def _verify_file(file: str, encryption_keys: Sequence[bytes], *, is_deep: bool) -> Archive:
    if not is_backup(file):
        raise Failure(f"{file} is not a kvstore backup; if it is a snapshot, see `kvctl snapshot status`")

    with open_file(file) as source:
        archive = Archive(source, file, encryption_keys)
        with Progress("verify", archive.header.store_bytes, in_bytes=True) as progress:
            if is_deep:
                archive.verify_rows(progress.advance)
            else:
                archive.verify(progress.advance)
    return archive


def _is_folder(location: str) -> bool:
    """Return whether the location is a folder. For a URL, this may query the object store."""
    bucket = Bucket(location)
    if bucket.folder is not None:  # a local path
        return is_dir(bucket.folder)
    if location.endswith(".db"):
        return False
    try:
        # The result is not needed. The call raises BucketError if there is no file at this location.
        is_backup(location)
    except Transient:  # a temporary failure says nothing about the location
        raise
    except BucketError:  # try it as a folder; if the object store is down, the listing will report that
        return True
    return False
