"""`kvctl backup`: create, verify and list complete backups. `kvstore restore` is in kvstore/cli/restore.py."""

import warnings
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated, Any, Final, TypeAlias

import typer

from kvstore.backup.complete import disk
from kvstore.backup.complete.archive import KIND, Archive, Header, Listed, is_backup, list_backups
from kvstore.backup.complete.bucket import Bucket, open_file
from kvstore.backup.complete.codec import Recoder, read_key, read_keys
from kvstore.backup.complete.drivers import BucketError, Transient
from kvstore.cli.progress import Progress
from kvstore.client.errors import Unimplemented
from kvstore.kvctl.changes import iso_time
from kvstore.kvctl.failures import Failure, reported, usage
from kvstore.kvctl.formats import escaped, joined, say, size, write_table
from kvstore.kvctl.session import NoFields, Session, SimpleOrJson
from kvstore.kvctl.settings import WriteOut

if TYPE_CHECKING:
    from kvstore.client.types import SnapshotPart

TITLES: Final = ("FILE", "TIME", "REVISION", "SIZE", "CLUSTER", "MEMBER", "NOTE")
_INTERNAL_FIELDS: Final = ("files", "lineage", "keys", "job", "attempt")  # header fields that -w json omits

KeyFile: TypeAlias = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        envvar="KVSTORE_BACKUP_KEY_FILE",
        help="File with the backup's encryption key. Create one with `openssl rand -hex 32`.",
    ),
]


async def backup_create(
    session: SimpleOrJson,
    file: Annotated[str, typer.Argument(metavar="FILE", help="The file to write. An existing file is replaced.")],
    key_file: KeyFile = None,
) -> None:
    """Save everything that the cluster holds: keys, history, messages, tasks, users and the retention policy.

    The file is compressed and checksummed, and is named FILE.part until it is complete. With --key-file it is encrypted
    on this machine. `kvstore restore --from FILE` creates a new cluster from it.

    Example:

    kvctl backup create backup.db
    """
    if "://" in file:
        raise usage("backup create writes a local file; to write to a URL, see `kvctl job run --help`")
    path = Path(file)
    with reported(file):
        encryption_key = read_key(key_file)
        check_output(path, key_file)
        with disk.replacing(path) as out:
            async with aclosing(session.client.backup()) as parts:
                header = await _download(parts, out, path.parent, encryption_key)
            backup = Listed(file, out.tell(), header, encryption_key is not None)
    if not header.is_current:
        say(f"Warning: member {escaped(header.member)} could not reach a majority, so it may lack the newest writes.")
    _print_result(session, "Backup saved at", backup)


def check_output(path: Path, key_file: Path | None = None) -> None:
    """Refuse an output path that must not be replaced, such as the key file or /dev/stdout."""
    if key_file is not None and path.exists() and path.samefile(key_file):
        raise usage(f"{path} is the key file; give the backup another name")
    if str(path) == "-" or _is_stream(path):
        raise usage(f"cannot write to {path}: give the name of a regular file, not standard output, a pipe or a device")
    if not path.parent.is_dir():
        raise Failure(f"cannot create {path}: {path.parent} is not a directory")


def _is_stream(path: Path) -> bool:
    # /dev/stdout looks like a regular file if the output is redirected, so detect it as a link into an fd/ directory.
    if path.is_symlink() and path.readlink().parent.name == "fd":
        return True
    return path.exists() and not path.is_file() and not path.is_dir()


async def _download(
    parts: "AsyncIterator[SnapshotPart]", out: IO[bytes], folder: Path, encryption_key: bytes | None
) -> Header:
    """Write the streamed backup to `out`, which is a file in `folder`, and return the backup's header."""
    try:
        # Hide the client's warning. `backup_create` prints its own, which also works with members of earlier releases.
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "the member could not reach a majority")
            first_part = await anext(parts)
    except Unimplemented:
        raise Failure("this member cannot create complete backups; upgrade it, or use `kvctl snapshot save`") from None
    # The recoder turns the received stream into the file's bytes, which are encrypted if there is a key.
    recoder = Recoder(first_part.blob, "the received backup", KIND, encryption_key)
    header = Header.from_json(recoder.header)
    remaining = header.store_bytes
    disk.check_room(folder, remaining)
    out.write(recoder.start)
    with Progress("backup", remaining, in_bytes=True) as progress:
        async for part in parts:
            disk.check_room(folder, len(part.blob))
            for data in recoder.add(part.blob):
                disk.write_behind(out, data)
            progress.advance(remaining - part.remaining)
            remaining = part.remaining
    if not recoder.is_complete:
        raise Failure("the received backup is incomplete; try again")
    return header


async def backup_verify(
    session: SimpleOrJson,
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
        keys = read_keys(key_file)
        if _is_folder(file):
            from kvstore.kvctl.commands.verify_destination import verify_destination

            verify_destination(session, file, keys, is_deep=deep, delete_corrupt=delete_corrupt)
            return
        if delete_corrupt:
            raise usage("--delete-corrupt needs a destination, not one file")
        if not is_backup(file):
            raise Failure(f"{file} is not a kvstore backup; if it is a snapshot, see `kvctl snapshot status`")
        with open_file(file) as source:
            archive = Archive(source, file, keys)
            with Progress("verify", archive.header.store_bytes, in_bytes=True) as progress:
                if deep:
                    archive.verify_rows(progress.advance)
                else:
                    archive.verify(progress.advance)
    if keys and not archive.is_encrypted:
        say(f"Warning: {file} is not encrypted, so the key does not prove who wrote it.")
    file_size = archive.decoder.offset  # the decoder has read the whole file
    _print_result(session, "Verified", Listed(file, file_size, archive.header, archive.is_encrypted))


def _is_folder(location: str) -> bool:
    """Return whether the location is a folder. For a URL, this may query the object store."""
    bucket = Bucket(location)
    if bucket.folder is not None:  # a local path
        return bucket.folder.is_dir()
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


async def backup_list(
    session: NoFields,
    folder: Annotated[str, typer.Argument(metavar="FOLDER", help="A directory, or an s3:// URL.")] = ".",
) -> None:
    """List the backups in a folder, oldest first. This reads only their headers, and needs no key.

    Example:

    kvctl backup list -w table
    """
    with reported(folder):
        bucket = Bucket(folder)
        if bucket.folder is not None and not bucket.folder.is_dir():
            raise Failure(f"{folder} is not a directory")
        backups = [backup._replace(name=bucket.url(backup.name)) for backup in list_backups(bucket)]
        if not backups:
            notice = f"{folder} has no backup files"
            if "log" in bucket.subfolders(""):
                notice += "; `kvstore restore --from` reads its shipped log"
            say(notice)

    if session.write_out is WriteOut.TABLE:
        write_table(TITLES, map(_columns, backups))
    else:
        lines = ["\t".join(_columns(backup)).rstrip() for backup in backups]
        session.show([_json(backup) for backup in backups], *lines)


def _print_result(session: Session, what: str, backup: Listed) -> None:
    name, time, revision, size_text, _cluster, _member, note = _columns(backup)
    session.show(_json(backup), joined(", ", f"{what} {name}: revision {revision}", f"taken {time}", size_text, note))


def _columns(backup: Listed) -> list[str]:
    """Return the cells under TITLES."""
    header = backup.header
    if header is None:  # the file is unreadable, or is a snapshot
        row = [
            backup.name,
            "unknown",
            "unknown",
            size(backup.size),
            "",
            "",
            backup.problem or "snapshot in etcd's format",
        ]
    else:
        notes = []
        if backup.is_encrypted:
            notes.append("encrypted")
        if not header.is_current:
            notes.append("taken without a majority")
        time = iso_time(header.time_ns).partition(".")[0] + "Z"  # in whole seconds
        row = [backup.name, time, str(header.revision), size(backup.size), f"{header.cluster_id:x}", header.member]
        row.append(", ".join(notes))
    return [escaped(cell) for cell in row]


def _json(backup: Listed) -> dict[str, Any]:
    fields: dict[str, Any] = {"file": backup.name, "size": backup.size}
    if backup.header is None:
        if backup.problem:
            return fields | {"error": backup.problem}
        return fields | {"format": "etcd"}
    fields |= {"format": "kvstore", "encrypted": backup.is_encrypted, "store_size": backup.header.store_bytes}
    return fields | {name: value for name, value in backup.header.to_json().items() if name not in _INTERNAL_FIELDS}
