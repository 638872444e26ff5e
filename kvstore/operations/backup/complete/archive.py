"""A complete backup: the files of a RocksDB checkpoint, one after another, in the format of codec/format.py.

Rows are never read or written one by one. So a backup is as fast as a file copy, and this code need not know which
kinds of row exist.
"""

import re
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import MISSING, asdict, dataclass, fields
from fnmatch import fnmatchcase
from hashlib import sha256
from pathlib import Path
from typing import IO, Any, Final, NamedTuple, Self, final

from kvstore.common.fsync import sync_directory, write_behind
from kvstore.operations.backup.complete import disk
from kvstore.operations.backup.complete.bucket import Bucket, open_file
from kvstore.operations.backup.complete.codec import BackupError, Corrupt, Decoder, PieceFile, is_encoded
from kvstore.operations.backup.complete.drivers import Stored, is_fault_of_file

KIND: Final = "backup"
FILE_NAME: Final = "kvstore-{}-{}.db"  # the placeholders are the time, and the revision with a hash
UNCOPIED: Final = "uncopied-"  # file name prefix for backups that could not be copied to their destination
_STORE_FILE: Final = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9._-]{0,199}")  # such as "000012.sst"; never a path or ".."
# The JSON types of the Header fields whose annotations are not plain classes.
_JSON_TYPES: Final = {"files": dict, "keys": int}
_SURROGATE: Final = re.compile("[\ud800-\udfff]")  # JSON may contain these code points, but printing them fails
_BBOLT_MAGIC: Final = b"\xed\xda\x0c\xed"  # identifies bbolt, the database format of an etcd snapshot
_BBOLT_MAGIC_AT: Final = 16

OnProgress = Callable[[int], None]  # called with the number of uncompressed bytes processed since the last call


@dataclass(frozen=True, slots=True, kw_only=True)
class Header:
    """Describes the state in a backup."""

    cluster_id: int
    member: str  # the name of the member from which the backup was taken
    index: int  # the index of the last applied log entry
    term: int
    revision: int
    compact_revision: int
    time_ns: int  # when the backup was taken
    version: str  # the kvstore version that wrote the backup
    is_current: bool  # whether a majority confirmed that the member had every acknowledged write
    files: dict[str, int]  # maps each store file to its size, in the order of the files in the body
    # Earlier releases do not write the following fields.
    timeline: str = ""  # the name of the cluster's shipped log, if it has one (timeline.py)
    lineage: str = ""  # what the cluster knows about earlier shipped logs, encoded (lineage.py)
    keys: int | None = None  # approximate number of keys; set only in base backups
    job: str = ""  # the id of the task that took the backup
    attempt: int = 0  # the attempt number of that task

    @property
    def store_bytes(self) -> int:
        return sum(self.files.values())

    @property
    def file_name(self) -> str:
        """A name that sorts by time. Its hash differs between jobs, members and clusters that share a destination."""
        seconds, micros = divmod(self.time_ns // 1000, 10**6)
        timestamp = time.strftime(f"%Y-%m-%dT%H-%M-%S.{micros:06}Z", time.gmtime(seconds))
        origin = ascii((self.cluster_id, self.timeline, self.member, self.index, self.job, self.attempt))
        origin_hash = sha256(origin.encode()).hexdigest()[:16]
        return FILE_NAME.format(timestamp, f"{self.revision}-{origin_hash}")

    @property
    def short_name(self) -> str:
        """The file name that earlier releases used. A cluster's record of its restores (`lineage`) still has it."""
        timestamp = time.strftime("%Y-%m-%dT%H-%M-%SZ", time.gmtime(self.time_ns / 1e9))
        return FILE_NAME.format(timestamp, self.revision)

    def to_json(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_json(cls, document: dict[str, Any]) -> Self:
        """Parse a header, or raise ValueError. Unknown fields, which a newer version may have added, are ignored."""
        values: dict[str, Any] = {}
        for field in fields(cls):
            value = document.get(field.name)
            is_required = field.default is MISSING
            if is_required or value is not None:
                _check_field(field.name, value, _JSON_TYPES.get(field.name, field.type))
                values[field.name] = value

        for name, size in values["files"].items():
            if not _STORE_FILE.fullmatch(name) or not _is_u64(size):
                raise ValueError(f"its header lists the invalid file {name[:200]!r}")
        return cls(**values)


def _check_field(name: str, value: Any, expected_type: object) -> None:
    if type(value) is not expected_type:
        raise ValueError(f"its header has no valid {name}")
    if expected_type is int and not _is_u64(value):
        raise ValueError(f"the {name} in its header is out of range")
    if expected_type is str and _SURROGATE.search(value):
        raise ValueError(f"the {name} in its header is not text")


def _is_u64(value: object) -> bool:
    return type(value) is int and 0 <= value < 2**64


@final
class Archive:
    """Reads a backup once, from its start. All methods block, and raise BackupError or OSError."""

    def __init__(self, file: IO[bytes], name: str, keys: Sequence[bytes] = ()) -> None:
        """Read the header. `name` is the file's name in error messages."""
        self.decoder = Decoder(file, name, KIND, keys)
        self.is_encrypted = self.decoder.is_encrypted
        try:
            self.header = Header.from_json(self.decoder.header)
        except ValueError as error:
            raise self.decoder.corrupt(str(error)) from error

    def verify(self, on_progress: OnProgress = lambda _: None) -> None:
        """Read the whole body and discard it. Reading checks the checksums and the sizes."""
        for _, pieces in self._files(on_progress):
            for _ in pieces:
                pass

    def verify_rows(self, on_progress: OnProgress = lambda _: None) -> None:
        """Unpack into a temporary directory and read every row, which makes RocksDB check its own checksums."""
        from kvstore.store.state.mvcc.engine import StoreCorrupt, StoreError, open_read_only

        with tempfile.TemporaryDirectory(prefix="kvstore-verify-") as folder:
            self.unpack(Path(folder), on_progress)
            try:
                with closing(open_read_only(Path(folder))) as engine:
                    scan = engine.scan(b"", b"\xff")  # all rows
                    while scan.rows(4096):
                        pass
            except StoreCorrupt as error:
                name = self.decoder.name
                cause = error.__cause__ or error
                raise Corrupt(f"the store in {name} was corrupt when it was backed up: {cause}") from error
            except StoreError as error:  # this machine's disk has failed, which says nothing about the backup
                raise BackupError(f"could not check {self.decoder.name} in TMPDIR: {error}") from error

    def unpack(self, folder: Path, on_progress: OnProgress = lambda _: None) -> None:
        """Unpack the store durably into `folder`. After an error, the caller must remove the incomplete folder."""
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        disk.check_room(folder, self.header.store_bytes, "unpack a backup")
        for name, pieces in self._files(on_progress):
            with disk.create_private(folder / name) as file:
                for piece in pieces:
                    write_behind(file, piece)
                disk.sync(file)
        sync_directory(folder)

    def _files(self, on_progress: OnProgress) -> Iterator[tuple[str, Iterator[memoryview]]]:
        """Yield the name and the pieces of each store file. Read all pieces of a file before the next file."""
        body = PieceFile(self.decoder.pieces())

        def pieces(bytes_left: int) -> Iterator[memoryview]:
            while bytes_left:
                piece = body.take(bytes_left)
                if not piece:
                    raise self.decoder.corrupt("it holds less than its header says")
                bytes_left -= len(piece)
                on_progress(len(piece))
                yield piece

        for name, size in self.header.files.items():
            yield name, pieces(size)
        if body.take(1):  # this also reads and checks the end of the file
            raise self.decoder.corrupt("it holds more than its header says")


def is_backup(location: str) -> bool:
    """Whether the file at a path or URL is a complete backup rather than an etcd snapshot. Raises BackupError."""
    with open_file(location) as file:
        return is_encoded(file.read(16))


class Listed(NamedTuple):
    """A file in a listing of backups."""

    name: str
    size: int
    header: Header | None = None  # None for an etcd snapshot, or for a file that cannot be read
    is_encrypted: bool = False
    problem: str = ""  # why the file cannot be read; empty if it can


def list_backups(bucket: Bucket) -> list[Listed]:
    """Read the headers of the backups in a folder, and return the backups oldest first. Raises BackupError.

    A file that is not a backup is listed only if its name ends in .db. Files without a header come first.
    """
    backups = []
    for name, size in bucket.list():
        backup = _listed(bucket, name, size)
        if backup is not None:
            backups.append(backup)
    return sorted(backups, key=_time_and_name)


def _time_and_name(backup: Listed) -> tuple[int, str]:
    time_ns = backup.header.time_ns if backup.header else 0
    return time_ns, backup.name


def job_files(bucket: Bucket) -> list[Stored]:
    """Return the files whose names show that a backup job wrote them, oldest first. Raises BackupError."""
    pattern = FILE_NAME.format("*", "*")
    files = [file for file in bucket.list() if fnmatchcase(_plain_name(file), pattern)]
    return sorted(files, key=_plain_name)


def _plain_name(file: Stored) -> str:
    return file.name.removeprefix(UNCOPIED)


def describe(bucket: Bucket, name: str) -> Listed:
    """Read a backup's header, or set `problem` if it is corrupt, missing or archived. Raises BucketError.

    The file's size is not looked up, and is 0 in the result.
    """
    try:
        with bucket.open(name) as file:
            archive = Archive(file, bucket.url(name))
            return Listed(name, size=0, header=archive.header, is_encrypted=archive.is_encrypted)
    except BackupError as error:
        if not is_fault_of_file(error):
            raise
        return Listed(name, size=0, problem=str(error))


def _listed(bucket: Bucket, name: str, size: int) -> Listed | None:
    """Describe a file by its first bytes. Returns None if neither these nor its name suggest a backup."""
    try:
        with bucket.open(name) as file:
            start: bytes = file.peek(32)  # type: ignore[attr-defined]
            if start.startswith(f"kvstore {KIND} ".encode()):
                archive = Archive(file, bucket.url(name))
                return Listed(name, size, archive.header, archive.is_encrypted)
    except (BackupError, OSError) as error:
        return Listed(name, size, problem=str(error))

    if not name.endswith(".db"):
        return None
    is_bbolt = start.startswith(_BBOLT_MAGIC, _BBOLT_MAGIC_AT)
    if is_bbolt:
        return Listed(name, size)
    return Listed(name, size, problem=f"{bucket.url(name)} is not a backup, or is corrupt")
