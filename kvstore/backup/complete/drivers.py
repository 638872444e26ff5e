"""The requests that a Bucket sends to a folder or an object store. Everything here blocks, and raises BucketError.

A driver makes each request once and reports the cause of a failure. Deadlines and retries are left to bucket.py.
"""

import math
import os
import re
import secrets
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, final

from kvstore.backup.complete import disk
from kvstore.backup.complete.codec import PIECE_BYTES, BackupError
from kvstore.common.redaction import redact_urls

if TYPE_CHECKING:
    from obstore.store import ObjectStore, RetryConfig

CHUNKS_AT_ONCE: Final = 2  # chunks of a multipart upload that are sent in parallel
_CHUNK_RETRIES: Final = 5
_DOWNLOAD_SECONDS: Final = 3600.0  # total time limit for one download request, even if data keeps arriving
_DOWNLOAD_PIECE_BYTES: Final = 256 << 10

_STATUS: Final = re.compile(r"status code: (\d{3})")
_BAD_CREDENTIALS: Final = re.compile("SignatureDoesNotMatch|InvalidAccessKeyId|ExpiredToken|InvalidToken|TimeTooSkewed")
_WANTS_CHECKSUM: Final = re.compile("checksum|content-?md5", re.IGNORECASE)
_ADVICE: Final = {  # maps a pattern in an error message to advice on which setting to change
    "NoSuchBucket": "create the bucket, or correct its name",
    "incorrectly configured region|AuthorizationHeaderMalformed": "set AWS_REGION to the region of the bucket",
    "builder error": "check AWS_ENDPOINT and AWS_PROXY_URL, and set AWS_ALLOW_HTTP=true if the store has no TLS",
    "root_certificate": "check AWS_CA_BUNDLE",
    "/latest/api/token": "found no credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY (~/.aws is not read)",
}
# obstore ignores its variables for these options once a program passes any option, so they are passed on by hand.
_CLIENT_OPTIONS: Final = """
    allow_http allow_invalid_certificates connect_timeout default_content_type http1_only http2_keep_alive_interval
    http2_keep_alive_timeout http2_keep_alive_while_idle http2_max_frame_size http2_only pool_idle_timeout
    pool_max_idle_per_host proxy_ca_certificate proxy_excludes proxy_url randomize_addresses read_timeout timeout
    user_agent
""".split()  # noqa: SIM905


class BucketError(BackupError):
    """A request to a bucket failed. The message names the path or URL and the cause."""

    def __init__(self, message: str) -> None:
        super().__init__(redact_urls(message))


class Missing(BucketError):
    """There is no such file."""


class Forbidden(BucketError):
    """The credentials are valid, but lack a permission."""


class Archived(BucketError):
    """The file is in a storage class from which it cannot be read."""


class Transient(BucketError):
    """The same request may succeed if it is repeated."""


class TimedOut(Transient):
    """The request has missed its deadline. It may still take effect."""


def is_fault_of_file(error: BackupError) -> bool:
    """Whether the error concerns only one file (corrupt, missing or archived), so that other files may be readable."""
    return not isinstance(error, BucketError) or isinstance(error, Missing | Archived)


class Stored(NamedTuple):
    name: str
    size: int


class Driver(Protocol):
    """Access to one kind of storage. Paths are relative and have no final slash. `seconds` is a request's timeout."""

    def put(self, path: str, pieces: bytes | Iterable[bytes], chunk_bytes: int, seconds: float) -> None:
        """Store a file durably. It becomes visible only when it is complete."""

    def get(self, path: str, offset: int, seconds: float) -> Iterator[Any]:
        """Yield a file's content in buffers, from `offset` on. `seconds` is the longest wait for the next data."""

    def files(self, folder: str, after: str, seconds: float) -> list[Stored]:
        """Return the files directly in a folder whose names sort after `after`. A missing folder has none."""

    def folders(self, folder: str, seconds: float) -> list[str]:
        """Return the names of the folders directly in a folder."""

    def delete(self, path: str, seconds: float) -> None: ...


@final
class FolderDriver:
    """The driver for a local folder. It ignores timeouts, so a caller that must not hang calls it in a thread."""

    def __init__(self, root: Path, check: Callable[[], None] | None) -> None:
        self._root = root
        self._check = check or (lambda: None)

    def put(self, path: str, pieces: bytes | Iterable[bytes], chunk_bytes: int, seconds: float) -> None:
        with self._errors(path) as target:
            disk.make_folder(target.parent)
            # Members that share a folder may write the same file at the same time.
            with disk.replacing(target, f".{secrets.token_hex(4)}{disk.PART}") as file:
                synced = 0
                for piece in [pieces] if isinstance(pieces, bytes) else pieces:
                    disk.check_room(target.parent, len(piece))
                    file.write(piece)
                    # Sync in steps, because one large fsync would delay the fsyncs of a member's log.
                    if file.tell() - synced >= PIECE_BYTES:
                        disk.sync(file)
                        synced = file.tell()

    def get(self, path: str, offset: int, seconds: float) -> Iterator[bytes]:
        with self._errors(path) as source, source.open("rb") as file:
            if offset:
                file.seek(offset)
            yield from iter(partial(file.read, PIECE_BYTES), b"")

    def files(self, folder: str, after: str, seconds: float) -> list[Stored]:
        found = []
        with self._errors(folder) as path:
            for entry in _entries(path):
                with suppress(FileNotFoundError):  # the file was pruned meanwhile
                    if entry.name > after and entry.is_file() and not entry.name.endswith(disk.PART):
                        found.append(Stored(entry.name, entry.stat().st_size))
        return found

    def folders(self, folder: str, seconds: float) -> list[str]:
        with self._errors(folder) as path:
            return [entry.name for entry in _entries(path) if entry.is_dir()]

    def delete(self, path: str, seconds: float) -> None:
        with self._errors(path) as target:
            target.unlink()

    @contextmanager
    def _errors(self, path: str) -> Iterator[Path]:
        try:
            self._check()
            try:
                yield self._root / path
            finally:
                self._check()
        except OSError as error:
            kind = {FileNotFoundError: Missing, PermissionError: Forbidden}.get(type(error), BucketError)
            raise kind(f"{self._root / path}: {error.strerror or error}") from error


def _entries(folder: Path) -> list[os.DirEntry[str]]:
    try:
        return list(os.scandir(folder))
    except FileNotFoundError:
        return []


@final
class ObjectDriver:
    """The driver for object stores. Credentials and region come from the usual variables, such as AWS_ACCESS_KEY_ID."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._sends_checksums = False  # a bucket with Object Lock needs checksums; some other stores reject them
        self._clients: dict[tuple[object, ...], ObjectStore] = {}

    def put(self, path: str, pieces: bytes | Iterable[bytes], chunk_bytes: int, seconds: float) -> None:
        with self._errors("s3:PutObject"):
            if isinstance(pieces, bytes):
                self._client(seconds, is_small_put=True).put(path, pieces, use_multipart=False)
            else:  # let obstore retry a multipart upload, because only obstore can resend a single chunk
                client = self._client(seconds, retries=_CHUNK_RETRIES)
                client.put(path, iter(pieces), chunk_size=chunk_bytes, max_concurrency=CHUNKS_AT_ONCE)

    def get(self, path: str, offset: int, seconds: float) -> Iterator[Any]:
        with self._errors("s3:GetObject"):
            client = self._client(seconds, is_download=True)
            response = client.get(path, options={"range": {"offset": offset}} if offset else None)
            yield from response.stream(_DOWNLOAD_PIECE_BYTES)

    def files(self, folder: str, after: str, seconds: float) -> list[Stored]:
        with self._errors("s3:ListBucket"):
            client = self._client(seconds)
            if after:
                objects = client.list(folder, offset=f"{folder}/{after}").collect()
            else:
                objects = client.list_with_delimiter(folder or None)["objects"]
            found = [(one["path"].rpartition("/"), one["size"]) for one in objects]
            return [Stored(name, size) for (parent, _, name), size in found if parent == folder]

    def folders(self, folder: str, seconds: float) -> list[str]:
        with self._errors("s3:ListBucket"):
            found = self._client(seconds).list_with_delimiter(folder or None)["common_prefixes"]
            return [name.rstrip("/").rpartition("/")[2] for name in found]

    def delete(self, path: str, seconds: float) -> None:
        with self._errors("s3:DeleteObject"):
            self._client(seconds).delete(path)

    def _client(
        self, seconds: float, *, retries: int = 0, is_download: bool = False, is_small_put: bool = False
    ) -> "ObjectStore":
        """Return a cached client for this timeout. The timeout is rounded up, so that few clients are needed."""
        from obstore.store import from_url

        timeout = timedelta(seconds=2 ** math.ceil(math.log2(seconds)))
        # Object Lock needs this header in PutObject. S3 refuses it in a request that has no checksum.
        headers = {"x-amz-sdk-checksum-algorithm": "SHA256"} if is_small_put and self._sends_checksums else {}
        key = (timeout, retries, is_download, self._sends_checksums, *headers)
        if key not in self._clients:
            _check_environment()
            options: Any = {"timeout": timeout, "connect_timeout": timeout, "default_headers": headers}
            if is_download:
                options |= {"timeout": timedelta(seconds=_DOWNLOAD_SECONDS), "read_timeout": timeout}
            options |= _options_of_environment()
            retry: RetryConfig = {"max_retries": retries, "retry_timeout": 2 * timeout}
            self._clients[key] = from_url(self._url, client_options=options, retry_config=retry, **self._s3_options())
        return self._clients[key]

    def _s3_options(self) -> dict[str, Any]:
        if not re.match(r"(?i)s3a?://|https://[^/]*\.(amazonaws|r2\.cloudflarestorage)\.com", self._url):
            return {}
        # Not every store supports bulk deletion, and files are deleted one by one anyway.
        options: dict[str, Any] = {"disable_bulk_delete": True}
        if payer := os.environ.get("AWS_REQUESTER_PAYS"):  # obstore documents this variable, but does not read it
            options["request_payer"] = payer
        return options | ({"checksum_algorithm": "SHA256"} if self._sends_checksums else {})

    @contextmanager
    def _errors(self, permission: str) -> Iterator[None]:
        try:
            from obstore.exceptions import BaseError
        except ModuleNotFoundError:
            raise BucketError(f"{self._url} needs the package obstore: install kvstore-raft[s3]") from None
        sent_checksums = self._sends_checksums
        try:
            yield
        except (OSError, BaseError, ValueError) as error:
            cause, _, details = str(error).partition("\n\nDebug source")
            text = f"{self._url}: {' '.join(cause.split())}"  # `cause` already names the file
            if permission == "s3:PutObject" and not sent_checksums and _WANTS_CHECKSUM.search(cause):
                self._sends_checksums = True
                raise Transient(text) from error
            raise _classified(error, text, details, permission) from error
        except BaseException as error:
            # A Rust panic in obstore would end the thread silently, so raise BucketError instead. The panic is matched
            # by name, because its class cannot be imported.
            if type(error).__name__ != "PanicException":
                raise
            raise BucketError(f"{self._url}: cannot make a request; check the variables AWS_*") from error


def _check_environment() -> None:
    """Raise ValueError for mistakes in the environment variables that would make obstore panic."""
    for name in ("AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"):
        if name in os.environ and not re.fullmatch(r"https?://\S+", os.environ[name]):
            raise ValueError(f"{name} must be a URL such as https://s3.example.com")
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_REGION"):
        if re.search(r"[\r\n]", os.environ.get(name, "")):
            raise ValueError(f"{name} contains a line break")


def _options_of_environment() -> dict[str, str]:
    """Return the HTTP client's options from the variables AWS_*. Raises ValueError."""
    options = {name: value for name in _CLIENT_OPTIONS if (value := os.environ.get(f"AWS_{name.upper()}"))}
    if bundle := os.environ.get("AWS_CA_BUNDLE"):
        try:
            options["root_certificate"] = Path(bundle).read_text(errors="replace")
        except OSError as error:
            raise ValueError(f"AWS_CA_BUNDLE: {bundle}: {error.strerror}") from None
    return options


def _classified(error: Exception, text: str, details: str, permission: str) -> BucketError:  # noqa: PLR0911
    """Classify an error by its text, since obstore has few exception classes."""
    if found := re.search(r"InvalidCertificate\(\s*(?:Other\w*\(\s*)*(\w+)", details):
        advice = "; set AWS_CA_BUNDLE to the file of its CA" * (found[1] == "UnknownIssuer")
        return Transient(f"{text}; the store's certificate was rejected ({found[1]}){advice}")
    if found := re.search(r'failed to parse "(.*)" as|Invalid encryption type: (.*?)\. ', text):
        names = [name for name, value in os.environ.items() if name.startswith("AWS_") and value in found.groups()]
        return BucketError(f"{text}; check {' and '.join(names) or 'the environment variables'}")
    for sign, advice in _ADVICE.items():
        if re.search(sign, text):
            return BucketError(f"{text}; {advice}")
    status = int(found[1]) if (found := _STATUS.search(text)) else 0
    if "InvalidObjectState" in text:
        return Archived(f"{text}; the file is archived, so first restore it in the object store")
    if status == 404 or isinstance(error, FileNotFoundError):
        return Missing(text)
    if status == 403 and not _BAD_CREDENTIALS.search(text):
        return Forbidden(f"{text}; the credentials need the permission {permission}")
    if re.search("Timeout|TimedOut|timed out", text + details) and status in (0, 400, 408):
        return TimedOut(f"{text}; the store did not respond in time")
    if status >= 500 or status == 429 or (not status and "HTTP error" in text):
        return Transient(text + "; the connection was refused" * ("ConnectionRefused" in details))
    return BucketError(text)
