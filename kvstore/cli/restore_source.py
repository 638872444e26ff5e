"""Detects what the --from of `kvstore restore` names, and explains the common mistakes.

A `Bucket` is a location on disk or in an object store. Its `folder` is the local path, or None for an object store. A
shipped log is the copy of the Raft log that members write to a backup destination.
"""

from pathlib import Path
from typing import Literal

from kvstore.common.paths import exists, glob, is_dir
from kvstore.operations.backup.complete import archive, bucket
from kvstore.operations.backup.complete.codec import BackupError
from kvstore.operations.backup.complete.drivers import Transient
from kvstore.operations.backup.complete.timeline import FOLDER, has_log

SourceKind = Literal["snapshot", "backup", "data directory", "shipped log"]

# The name of each compression tool, by the first bytes of the files that it writes.
_TOOLS_BY_SIGNATURE = {
    b"\x1f\x8b": "gzip",
    b"PK\x03\x04": "zip",
    b"\x28\xb5\x2f\xfd": "zstd",
    b"\xfd7zXZ": "xz",
    b"BZh": "bzip2",
}


def source_kind(path: str) -> SourceKind:
    """Detect which kind of source is at `path`. Raises BackupError if it is not a usable source."""
    source = bucket.Bucket(path)
    _refuse_timelines_folder(source, path)
    if source.folder is not None and is_dir(source.folder):
        return _kind_of_folder(source, source.folder, path)

    # An object store's URL does not show whether it names a folder or a file. Try it as a folder first. If it turns out
    # not to be a file either, the error about the folder is reported.
    folder_error = None
    may_be_remote_folder = source.folder is None and not path.endswith(".db")
    if may_be_remote_folder:
        try:
            if has_log(source):
                return "shipped log"
            folder_error = BackupError(f"{path} has no shipped log, and is not a file")
        except Transient:  # a temporary failure says nothing about the source
            raise
        except BackupError as error:  # the credentials may allow reading a file but not listing a folder
            folder_error = error

    try:
        return "backup" if archive.is_backup(path) else "snapshot"
    except BackupError as error:
        raise folder_error or error from None


def _refuse_timelines_folder(source: bucket.Bucket, path: str) -> None:
    """Raise BackupError if `path` is DESTINATION/log, where the user should have given DESTINATION."""
    parent, _, name = source.location.rpartition("/")
    is_bucket_name = parent.endswith(":/")  # as in s3://log
    if name != FOLDER or is_bucket_name:
        return
    parent = parent or "."
    if has_log(bucket.Bucket(parent)):
        raise BackupError(f"{path} holds the timelines of a shipped log; give --from {parent}")


def _kind_of_folder(source: bucket.Bucket, folder: Path, path: str) -> SourceKind:
    from kvstore.operations.recovery.rescue import is_data_directory

    if is_data_directory(folder):
        return "data directory"
    if has_log(source):
        return "shipped log"
    if exists(folder / "member/snap/db"):
        raise BackupError(f"{path} belongs to etcd; give --from {folder}/member/snap/db --skip-hash-check")

    # The names of backups sort by time.
    newest = max(glob(folder, archive.FILE_NAME.format("*", "*")), default=None)
    advice = f"; its newest backup is {newest}" if newest else ""
    raise BackupError(f"{path} is not a data directory and has no shipped log{advice}")


def check_unpacked(file: Path, name: str) -> None:
    """Raise BackupError for an empty or compressed file.

    The later hash check would reject it too, but with the misleading advice to use --skip-hash-check.
    """
    with file.open("rb") as opened:
        start = opened.read(8)
    if not start:
        raise BackupError(f"{name} is empty; copy it again, or use another file")
    for signature, tool in _TOOLS_BY_SIGNATURE.items():
        if start.startswith(signature):
            raise BackupError(f"{name} was packed with {tool}; unpack it first")
