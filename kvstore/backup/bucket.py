"""Files in a folder, or in S3 or another object store. Everything here blocks, and raises BucketError.

Credentials come from the usual environment variables: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and
AWS_ENDPOINT.
"""

import io
import os
import shutil
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import timedelta
from fnmatch import fnmatchcase
from functools import cached_property, partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final, NamedTuple, final

from kvstore.backup import disk
from kvstore.backup.codec import PIECE_BYTES, BackupError, PieceFile
from kvstore.common.redaction import redact_urls

if TYPE_CHECKING:
    from obstore.store import ClientConfig, ObjectStore

PART_BYTES: Final = 16 << 20  # S3 takes 10,000 parts, so a file may have 160 GiB
TIMEOUT: Final = timedelta(minutes=5)
_DOWNLOAD_TIMEOUT: Final = timedelta(hours=6)  # a download is a single request


class BucketError(BackupError):
    """The message names the path or URL and the cause."""

    def __init__(self, message: str) -> None:
        super().__init__(redact_urls(message))


class Stored(NamedTuple):
    name: str
    size: int


@final
class Bucket:
    """A folder, given as a path or a URL. The name of a file may contain slashes."""

    def __init__(self, location: str | Path, timeout: timedelta = TIMEOUT) -> None:
        """`timeout` applies to each request."""
        self.folder = Path(location) if isinstance(location, Path) or "://" not in location else None
        self.location = str(location).rstrip("/") if self.folder is None else str(self.folder)
        self._timeout = timeout

    def url(self, name: str) -> str:
        return f"{self.location}/{name}" if self.folder is None else str(self.folder / name)

    def put(self, name: str, data: bytes | Iterable[bytes] | Path) -> None:
        """Store a file durably. It becomes visible only when it is complete."""
        with self._errors(name):
            if self.folder is None:
                self._upload(name, data)
            elif isinstance(data, Path):
                with data.open("rb") as file:
                    _write(self.folder / name, iter(partial(file.read, PIECE_BYTES), b""))
            else:
                _write(self.folder / name, [data] if isinstance(data, bytes) else data)

    @contextmanager
    def open(self, name: str) -> Iterator[IO[bytes]]:
        """Open a file for reading from start to end."""
        with self._errors(name):
            if self.folder is None:
                file: IO[bytes] = io.BufferedReader(PieceFile(self._downloaded(name)))
            else:
                file = (self.folder / name).open("rb")
        with file:
            yield file

    def subfolders(self, folder: str) -> list[str]:
        """Return the sorted names of the folders directly in a subfolder."""
        with self._errors(folder):
            if self.folder is None:
                found = self._store.list_with_delimiter(folder)["common_prefixes"]
                return sorted(name.rstrip("/").rpartition("/")[2] for name in found)
            return sorted(path.name for path in (self.folder / folder).glob("*/"))

    def list(self, folder: str = "", after: str = "") -> list[Stored]:
        """Return the complete files directly in a subfolder, sorted by name. A missing folder has none.

        after: leave out the files whose own names sort before it, without the cost of listing them.
        """
        with self._errors(folder):
            if self.folder is None and after:
                rest = self._store.list(folder, offset=f"{folder}/{after}").collect()
                files = [Stored(one["path"], one["size"]) for one in rest]
                return sorted(file for file in files if file.name.rpartition("/")[0] == folder)
            if self.folder is None:
                objects = self._store.list_with_delimiter(folder or None)["objects"]
                return sorted(Stored(one["path"], one["size"]) for one in objects)
            found = []
            with suppress(FileNotFoundError):
                for path in (self.folder / folder).iterdir():
                    with suppress(FileNotFoundError):  # it was pruned meanwhile
                        if path.name > after and path.is_file() and path.suffix != disk.PART:
                            found.append(Stored(str(path.relative_to(self.folder)), path.stat().st_size))
            return sorted(found)

    def delete(self, name: str) -> None:
        """Delete a file if it exists."""
        with self._errors(name), suppress(FileNotFoundError):
            if self.folder is None:
                self._store.delete(name)
            else:
                (self.folder / name).unlink()

    def _upload(self, name: str, data: bytes | Iterable[bytes] | Path) -> None:
        source = data if isinstance(data, bytes | Path) else iter(data)
        self._store.put(name, source, chunk_size=PART_BYTES, max_concurrency=2)

    def _downloaded(self, name: str) -> Iterator[object]:
        with self._errors(name):
            yield from self._reading_store.get(name).stream(PIECE_BYTES)

    @cached_property
    def _store(self) -> "ObjectStore":
        return self._connect(self._timeout)

    @cached_property
    def _reading_store(self) -> "ObjectStore":
        return self._connect(_DOWNLOAD_TIMEOUT)

    def _connect(self, timeout: timedelta) -> "ObjectStore":
        from obstore.store import from_url

        # Explicit client options replace those in the environment.
        options: ClientConfig = {"timeout": timeout, "allow_http": os.environ.get("AWS_ALLOW_HTTP") == "true"}
        return from_url(self.location, client_options=options)

    @contextmanager
    def _errors(self, name: str) -> Iterator[None]:
        kinds: tuple[type[Exception], ...] = (OSError,)
        if self.folder is None:
            try:
                from obstore.exceptions import BaseError
            except ModuleNotFoundError:
                raise BucketError(f"{self.location} needs the package obstore: install kvstore-raft[s3]") from None
            kinds = (OSError, BaseError, ValueError)
        try:
            yield
        except kinds as error:
            cause = (getattr(error, "strerror", None) or str(error)).partition("\n\nDebug source")[0]
            where = self.location if self.folder is None else self.url(name)  # an object store's errors name the file
            raise BucketError(f"{where}: {' '.join(cause.split())}") from error


def _write(path: Path, pieces: Iterable[bytes]) -> None:
    if not path.parent.is_dir():
        path.parent.mkdir(parents=True, exist_ok=True)
        disk.sync_folder(path.parent.parent)
    with disk.replacing(path) as file:
        synced = 0
        for piece in pieces:
            disk.check_room(path.parent, len(piece))
            file.write(piece)
            if file.tell() - synced >= PIECE_BYTES:  # a whole file at once would hold up the fsyncs of a member's log
                disk.sync(file)
                synced = file.tell()


def open_file(location: str) -> AbstractContextManager[IO[bytes]]:
    """Open the file at a path or URL for reading from start to end."""
    folder, name = location.rsplit("/", 1) if "://" in location else os.path.split(location)
    return Bucket(folder).open(name)


def upload(file: Path, url: str) -> None:
    """Copy a file into the folder at `url`."""
    Bucket(url).put(file.name, file)


def download(url: str, file: Path) -> None:
    with open_file(url) as source:
        try:
            with file.open("wb") as out:
                shutil.copyfileobj(source, out, PIECE_BYTES)
        except OSError as error:
            raise BucketError(f"{file}: {error.strerror}") from error


def prune(location: str | Path, pattern: str, keep: int, newest: str) -> None:
    """Delete old files whose names match. The last `keep` up to `newest` are kept.

    Later ones are kept too and do not count, so that a file that a wrong clock has dated in the future cannot push the
    real ones out.
    """
    bucket = Bucket(location)
    for old in [name for name, _ in bucket.list() if fnmatchcase(name, pattern) and name <= newest][:-keep]:
        bucket.delete(old)
