"""The requests to an object store. Each blocks, has a timeout of about `seconds`, and raises BucketError."""

import math
import posixpath
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final, final

from kvstore.operations.backup.complete.drivers import Stored, Transient
from kvstore.operations.backup.complete.object_driver.clients import ClientSettings, new_client
from kvstore.operations.backup.complete.object_driver.errors import ErrorMessage, translated_errors

if TYPE_CHECKING:
    from obstore.store import ObjectStore

CHUNKS_AT_ONCE: Final = 2  # chunks of a multipart upload that are sent in parallel
_CHUNK_RETRIES: Final = 5
_DOWNLOAD_PIECE_BYTES: Final = 256 << 10


@final
class ObjectDriver:
    """The driver for object stores. Credentials and region come from the usual variables, such as AWS_ACCESS_KEY_ID."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._sends_checksums = False  # a bucket with Object Lock needs checksums; some other stores reject them
        self._clients: dict[ClientSettings, ObjectStore] = {}

    def put(self, path: str, pieces: bytes | Iterable[bytes], chunk_bytes: int, seconds: float) -> None:
        with translated_errors(self._url, "s3:PutObject"), self._enabling_checksums_on_demand():
            if isinstance(pieces, bytes):
                self._client(seconds, is_small_put=True).put(path, pieces, use_multipart=False)
            else:  # let obstore retry a multipart upload, because only obstore can resend a single chunk
                client = self._client(seconds, retries=_CHUNK_RETRIES)
                client.put(path, iter(pieces), chunk_size=chunk_bytes, max_concurrency=CHUNKS_AT_ONCE)

    def get(self, path: str, offset: int, seconds: float) -> Iterator[Any]:
        with translated_errors(self._url, "s3:GetObject"):
            client = self._client(seconds, is_download=True)
            response = client.get(path, options={"range": {"offset": offset}} if offset else None)
            yield from response.stream(_DOWNLOAD_PIECE_BYTES)

    def files(self, folder: str, after: str, seconds: float) -> list[Stored]:
        with translated_errors(self._url, "s3:ListBucket"):
            client = self._client(seconds)
            if after:  # only the recursive listing can start at a name; the loop below drops the files of subfolders
                objects = client.list(folder, offset=f"{folder}/{after}").collect()
            else:
                objects = client.list_with_delimiter(folder or None)["objects"]

        files = []
        for metadata in objects:
            parent, _, name = metadata["path"].rpartition("/")
            if parent == folder:
                files.append(Stored(name, metadata["size"]))
        return files

    def folders(self, folder: str, seconds: float) -> list[str]:
        with translated_errors(self._url, "s3:ListBucket"):
            prefixes = self._client(seconds).list_with_delimiter(folder or None)["common_prefixes"]
            return [posixpath.basename(prefix.rstrip("/")) for prefix in prefixes]

    def delete(self, path: str, seconds: float) -> None:
        with translated_errors(self._url, "s3:DeleteObject"):
            self._client(seconds).delete(path)

    def _client(
        self, seconds: float, *, retries: int = 0, is_download: bool = False, is_small_put: bool = False
    ) -> ObjectStore:
        """Return a cached client. The timeout is rounded up to a power of two, so that few clients are needed."""
        settings = ClientSettings(
            timeout=timedelta(seconds=2 ** math.ceil(math.log2(seconds))),
            retries=retries,
            is_download=is_download,
            sends_checksums=self._sends_checksums,
            sends_algorithm_header=is_small_put and self._sends_checksums,
        )
        if settings not in self._clients:
            self._clients[settings] = new_client(self._url, settings)
        return self._clients[settings]

    @contextmanager
    def _enabling_checksums_on_demand(self) -> Iterator[None]:
        """If the store refuses a put for lack of a checksum, turn checksums on, and raise Transient for a retry."""
        from obstore.exceptions import BaseError

        has_checksum = self._sends_checksums  # read now, since another thread may turn them on during this put
        try:
            yield
        except (OSError, BaseError, ValueError) as error:
            message = ErrorMessage(self._url, error)
            if has_checksum or not message.demands_checksum:
                raise
            self._sends_checksums = True
            raise Transient(message.text) from error
