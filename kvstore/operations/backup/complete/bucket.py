"""Files in a folder, or in S3 or another object store. Everything here blocks, and raises BucketError.

Every request has a timeout, which is computed from its size and from the speed of earlier requests. So a request that
hangs is abandoned within seconds, while a request on a slow link gets the time it needs. A request that fails with a
transient error is retried a few times.

Data is streamed as *pieces*, which are byte strings of any size. A *chunk* is one request of a multipart upload.
"""

import io
import os
import shutil
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from copy import copy
from functools import partial
from itertools import chain
from pathlib import Path
from typing import IO, Any, Final, Self, final

from kvstore.common.locations import parse_location
from kvstore.operations.backup.complete.codec import PIECE_BYTES, PieceFile
from kvstore.operations.backup.complete.drivers import (
    BucketError,
    Driver,
    FolderDriver,
    Missing,
    Stored,
    TimedOut,
    Transient,
)
from kvstore.operations.backup.complete.link import Link
from kvstore.operations.backup.complete.object_driver import CHUNKS_AT_ONCE, ObjectDriver

ATTEMPTS: Final = 4
RETRY_SECONDS: Final = 0.1  # the delay before the second attempt; it triples with each further attempt
DOWNLOADS: Final = 8  # how many small files are downloaded in parallel
CHUNK_BYTES_MIN: Final = 5 << 20  # the smallest chunk of a multipart upload that S3 accepts
CHUNKS_MAX: Final = 5_000  # maximum number of chunks per upload; half of S3's limit


@final
class Bucket:
    """A folder, given as a path or a URL. The name of a file may contain slashes."""

    def __init__(self, location: str | Path, check: Callable[[], None] | None = None) -> None:
        """`check` is called before and after each request to a folder, and raises if it is the wrong folder."""
        try:
            root = parse_location(location)
        except ValueError as error:
            raise BucketError(f"{location} {error}") from None
        self.location = str(root)
        self.folder = root if isinstance(root, Path) else None  # the local path; None for an object store
        self.link = Link()
        self._driver: Driver = FolderDriver(root, check) if isinstance(root, Path) else ObjectDriver(root)
        self._prefix = ""  # this folder's path below the driver's root; see `sub`

    def sub(self, name: str) -> Self:
        """Return a Bucket for a subfolder. It shares this Bucket's connections and speed estimate."""
        sub = copy(self)
        sub.location = self.url(name)
        sub._prefix = self._path(name)
        if self.folder is not None:
            sub.folder = self.folder / name
        return sub

    def url(self, name: str) -> str:
        return f"{self.location}/{name}" if self.folder is None else str(self.folder / name)

    def put(self, name: str, data: bytes | Iterable[bytes], size: int = 0) -> None:
        """Store a file durably. It becomes visible only when it is complete.

        size: the approximate total size of `data`. It is needed only if the file may have gigabytes.
        """
        chunk_bytes = max(CHUNK_BYTES_MIN, size // CHUNKS_MAX)
        content = data if isinstance(data, bytes) else _join_if_small(chunk_bytes, iter(data))
        if isinstance(content, bytes):
            self._request(partial(self._driver.put, self._path(name), content, chunk_bytes), len(content))
        else:
            self._put_stream(name, content, chunk_bytes)

    def _put_stream(self, name: str, pieces: Iterator[bytes], chunk_bytes: int) -> None:
        """Upload a file in chunks. This is not retried, because an iterator can be read only once."""
        timeout = self.link.timeout_for(CHUNKS_AT_ONCE * chunk_bytes)
        try:
            self._driver.put(self._path(name), pieces, chunk_bytes, timeout)
        except TimedOut:
            self.link.large_request_timed_out()
            raise

    def upload(self, name: str, source: Path) -> None:
        """Copy a local file into the bucket. Raises OSError as well as BucketError."""
        try:
            self._upload_once(name, source)
        except Transient:  # `put` cannot retry a stream, but a file can be read again
            self._upload_once(name, source)

    def _upload_once(self, name: str, source: Path) -> None:
        with source.open("rb") as file:
            pieces = iter(partial(file.read, PIECE_BYTES), b"")
            self.put(name, pieces, source.stat().st_size)

    @contextmanager
    def open(self, name: str) -> Iterator[IO[bytes]]:
        """Open a file for reading from start to end. An interrupted download resumes where it stopped."""
        with closing(self._download_pieces(name)) as pieces:
            yield io.BufferedReader(PieceFile(pieces))

    def subfolders(self, subfolder: str = "") -> list[str]:
        """Return the sorted names of the folders directly in a subfolder."""
        return sorted(self._request(partial(self._driver.folders, self._path(subfolder))))

    def list(self, subfolder: str = "", after: str = "") -> list[Stored]:
        """Return the complete files directly in a subfolder, sorted by name. A missing folder has no files.

        after: files whose names (without the folder) sort before this text are skipped, and cost nothing to list.
        """
        files = self._request(partial(self._driver.files, self._path(subfolder), after))
        prefix = f"{subfolder}/" if subfolder else ""
        return sorted(Stored(prefix + name, size) for name, size in files)

    def delete(self, name: str) -> None:
        """Delete a file if it exists."""
        with suppress(Missing):
            self._request(partial(self._driver.delete, self._path(name)))

    def _path(self, name: str) -> str:
        return "/".join(filter(None, (self._prefix, name)))

    def _request[T](self, request: Callable[[float], T], size: int = 0) -> T:
        """Call `request` with its timeout, and retry transient errors. `size` is the number of bytes that it sends."""
        failures = 0
        while True:
            began = time.monotonic()
            try:
                result = request(self.link.timeout_for(size))
            except Transient as error:
                failures += 1
                self._back_off_or_raise(error, failures, size)
            else:
                self.link.succeeded(size, time.monotonic() - began)
                return result

    def _download_pieces(self, name: str) -> Generator[Any]:
        offset = 0
        failures = 0
        while True:
            try:
                for piece in self._driver.get(self._path(name), offset, self.link.timeout_for(size=0)):
                    offset += len(piece)
                    failures = 0
                    yield piece
                return
            except Transient as error:
                failures += 1
                self._back_off_or_raise(error, failures, size=0)

    def _back_off_or_raise(self, error: Transient, failures: int, size: int) -> None:
        """Wait before the next attempt, or raise the error if the attempts are used up."""
        if isinstance(error, TimedOut):
            self.link.timed_out(size)
        if failures >= ATTEMPTS:
            raise error
        time.sleep(RETRY_SECONDS * 3 ** (failures - 1))


def _join_if_small(limit: int, pieces: Iterator[bytes]) -> bytes | Iterator[bytes]:
    """Join the pieces if they total at most `limit` bytes, so that a small file is sent in one retryable request."""
    pieces_read: list[bytes] = []
    for piece in pieces:
        pieces_read.append(piece)
        limit -= len(piece)
        if limit < 0:
            return chain(pieces_read, pieces)
    return b"".join(pieces_read)


def split_location(location: str) -> tuple[Bucket, str]:
    """Split a path or URL into its folder and its file name."""
    parsed = Bucket(location)
    if parsed.folder is None and parsed.location.count("/") == 2:  # such as s3://bucket
        raise BucketError(f"{location} is a bucket, not a file")
    parent, name = os.path.split(parsed.location)
    return Bucket(parent), name


def open_file(location: str) -> AbstractContextManager[IO[bytes]]:
    """Open the file at a path or URL for reading from start to end."""
    bucket, name = split_location(location)
    return bucket.open(name)


def download(url: str, file: Path) -> None:
    with open_file(url) as source:
        try:
            with file.open("wb") as out:
                shutil.copyfileobj(source, out, PIECE_BYTES)
        except OSError as error:
            raise BucketError(f"{file}: {error.strerror}") from error
