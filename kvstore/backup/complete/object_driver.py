"""The driver for S3 and other object stores, which uses obstore. Everything here blocks, and raises BucketError."""

import math
import os
import posixpath
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, final

from kvstore.backup.complete.drivers import Archived, BucketError, Forbidden, Missing, Stored, TimedOut, Transient

if TYPE_CHECKING:
    from obstore.store import ObjectStore, RetryConfig

CHUNKS_AT_ONCE: Final = 2  # chunks of a multipart upload that are sent in parallel
_CHUNK_RETRIES: Final = 5
_DOWNLOAD_SECONDS: Final = 3600.0  # total time limit for one download request, even if data keeps arriving
_DOWNLOAD_PIECE_BYTES: Final = 256 << 10

# Such as "s3://bucket" or "https://bucket.s3.amazonaws.com".
_S3_URL: Final = re.compile(r"(?i)s3a?://|https://[^/]*\.(amazonaws|r2\.cloudflarestorage)\.com")
# Used as the HTTP status of a request that got no response.
_NO_RESPONSE: Final = 0

# Patterns in obstore's error messages.
_STATUS: Final = re.compile(r"status code: (?P<status>\d{3})")
# Such as "InvalidCertificate(UnknownIssuer" or "InvalidCertificate(Other(OtherError(CaUsedAsEndEntity".
_BAD_CERTIFICATE: Final = re.compile(r"InvalidCertificate\(\s*(?:Other\w*\(\s*)*(?P<reason>\w+)")
# Such as 'failed to parse "maybe" as boolean'. The group that matches is the rejected value.
_BAD_VALUE: Final = re.compile(r'failed to parse "(.*)" as|Invalid encryption type: (.*?)\. ')
_BAD_CREDENTIALS: Final = re.compile("SignatureDoesNotMatch|InvalidAccessKeyId|ExpiredToken|InvalidToken|TimeTooSkewed")
_WANTS_CHECKSUM: Final = re.compile("checksum|content-?md5", re.IGNORECASE)
_ADVICE: Final = {  # maps a pattern in an error message to advice on which setting to change
    "NoSuchBucket": "create the bucket, or correct its name",
    "incorrectly configured region|AuthorizationHeaderMalformed": "set AWS_REGION to the region of the bucket",
    "builder error": "check AWS_ENDPOINT and AWS_PROXY_URL, and set AWS_ALLOW_HTTP=true if the store has no TLS",
    "root_certificate": "check AWS_CA_BUNDLE",
    "/latest/api/token": "found no credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY (~/.aws is not read)",
}
# Once a program passes any client option, obstore ignores the environment variables for all of these options. So
# `_options_of_environment` reads the variables and passes them explicitly.
_CLIENT_OPTIONS: Final = """
    allow_http allow_invalid_certificates connect_timeout default_content_type http1_only http2_keep_alive_interval
    http2_keep_alive_timeout http2_keep_alive_while_idle http2_max_frame_size http2_only pool_idle_timeout
    pool_max_idle_per_host proxy_ca_certificate proxy_excludes proxy_url randomize_addresses read_timeout timeout
    user_agent
""".split()  # noqa: SIM905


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
        with self._errors("s3:ListBucket"):
            prefixes = self._client(seconds).list_with_delimiter(folder or None)["common_prefixes"]
            return [posixpath.basename(prefix.rstrip("/")) for prefix in prefixes]

    def delete(self, path: str, seconds: float) -> None:
        with self._errors("s3:DeleteObject"):
            self._client(seconds).delete(path)

    def _client(
        self, seconds: float, *, retries: int = 0, is_download: bool = False, is_small_put: bool = False
    ) -> "ObjectStore":
        """Return a cached client for this timeout. The timeout is rounded up, so that few clients are needed."""
        from obstore.store import from_url

        timeout = timedelta(seconds=2 ** math.ceil(math.log2(seconds)))  # the next power of two
        headers = {}
        if is_small_put and self._sends_checksums:
            # Object Lock needs this header in PutObject. S3 refuses it in a request that has no checksum.
            headers["x-amz-sdk-checksum-algorithm"] = "SHA256"

        cache_key = (timeout, retries, is_download, self._sends_checksums, *headers)
        if cache_key not in self._clients:
            _check_environment()
            options: Any = {"timeout": timeout, "connect_timeout": timeout, "default_headers": headers}
            if is_download:
                options |= {"timeout": timedelta(seconds=_DOWNLOAD_SECONDS), "read_timeout": timeout}
            options |= _options_of_environment()
            retry: RetryConfig = {"max_retries": retries, "retry_timeout": 2 * timeout}
            self._clients[cache_key] = from_url(
                self._url, client_options=options, retry_config=retry, **self._s3_options()
            )
        return self._clients[cache_key]

    def _s3_options(self) -> dict[str, Any]:
        if not _S3_URL.match(self._url):
            return {}
        # Not every store supports bulk deletion, and files are deleted one by one anyway.
        options: dict[str, Any] = {"disable_bulk_delete": True}
        if payer := os.environ.get("AWS_REQUESTER_PAYS"):  # obstore documents this variable, but does not read it
            options["request_payer"] = payer
        if self._sends_checksums:
            options["checksum_algorithm"] = "SHA256"
        return options

    @contextmanager
    def _errors(self, permission: str) -> Iterator[None]:
        """Turn obstore's errors into BucketError. `permission` is the one that the request needs.

        If the store demands a checksum for a put, this turns checksums on and raises Transient, so that the put is
        retried.
        """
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
            was_put_without_checksum = permission == "s3:PutObject" and not sent_checksums
            if was_put_without_checksum and _WANTS_CHECKSUM.search(cause):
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
    options = {}
    for name in _CLIENT_OPTIONS:
        value = os.environ.get(f"AWS_{name.upper()}")
        if value:
            options[name] = value

    if bundle := os.environ.get("AWS_CA_BUNDLE"):
        try:
            options["root_certificate"] = Path(bundle).read_text(errors="replace")
        except OSError as error:
            raise ValueError(f"AWS_CA_BUNDLE: {bundle}: {error.strerror}") from None
    return options


def _classified(error: Exception, text: str, details: str, permission: str) -> BucketError:
    """Classify an error by its text, since obstore has few exception classes."""
    setup_error = _setup_error(text, details)
    if setup_error is not None:
        return setup_error

    match = _STATUS.search(text)
    status = int(match["status"]) if match else _NO_RESPONSE
    if "InvalidObjectState" in text:
        return Archived(f"{text}; the file is archived, so first restore it in the object store")
    if status == 404 or isinstance(error, FileNotFoundError):
        return Missing(text)
    if status == 403 and not _BAD_CREDENTIALS.search(text):
        return Forbidden(f"{text}; the credentials need the permission {permission}")
    return _outage_error(status, text, details) or BucketError(text)


def _setup_error(text: str, details: str) -> BucketError | None:
    """Return an error with advice if a certificate or a setting is the cause."""
    bad_certificate = _BAD_CERTIFICATE.search(details)
    if bad_certificate:
        reason = bad_certificate["reason"]
        text += f"; the store's certificate was rejected ({reason})"
        if reason == "UnknownIssuer":
            text += "; set AWS_CA_BUNDLE to the file of its CA"
        return Transient(text)

    bad_value = _BAD_VALUE.search(text)
    if bad_value:
        # The message has the value but not its variable, so look for the variables with that value.
        variables = [name for name in os.environ if name.startswith("AWS_")]
        suspects = [name for name in variables if os.environ[name] in bad_value.groups()]
        return BucketError(f"{text}; check {' and '.join(suspects) or 'the environment variables'}")

    for pattern, advice in _ADVICE.items():
        if re.search(pattern, text):
            return BucketError(f"{text}; {advice}")
    return None


def _outage_error(status: int, text: str, details: str) -> Transient | None:
    """Return an error if the store is slow, overloaded or unreachable."""
    # S3 reports its own RequestTimeout with the status 400.
    if re.search("Timeout|TimedOut|timed out", text + details) and status in (_NO_RESPONSE, 400, 408):
        return TimedOut(f"{text}; the store did not respond in time")

    is_unavailable = status >= 500 or status == 429
    is_unreachable = status == _NO_RESPONSE and "HTTP error" in text
    if not is_unavailable and not is_unreachable:
        return None
    if "ConnectionRefused" in details:
        text += "; the connection was refused"
    return Transient(text)
