"""Turns obstore's errors into subclasses of BucketError that say what to do.

obstore has few exception classes, so errors are classified by their messages. For example, "status code: 403" becomes
Forbidden, and "status code: 503" becomes Transient, which callers retry.
"""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, final

from kvstore.operations.backup.complete.drivers import Archived, BucketError, Forbidden, Missing, TimedOut, Transient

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


@final
class ErrorMessage:
    """The parts of an error message of obstore."""

    def __init__(self, url: str, error: Exception) -> None:
        cause, _, details = str(error).partition("\n\nDebug source")
        self.text = f"{url}: {' '.join(cause.split())}"  # one line for the user; `cause` already names the file
        self.details = details  # a dump of the underlying Rust errors, such as those of TLS and TCP
        self.demands_checksum = bool(_WANTS_CHECKSUM.search(cause))


@contextmanager
def translated_errors(url: str, permission: str) -> Iterator[None]:
    """Raise BucketError instead of obstore's errors. `permission` is the one that the request needs."""
    try:
        from obstore.exceptions import BaseError
    except ModuleNotFoundError:
        raise BucketError(f"{url} needs the package obstore: install kvstore-raft[s3]") from None

    try:
        yield
    except (OSError, BaseError, ValueError) as error:
        message = ErrorMessage(url, error)
        raise _setup_error(message) or _request_error(error, message, permission) from error
    except BaseException as error:
        # A Rust panic in obstore would end the thread silently, so raise BucketError instead. The panic is matched by
        # name, because its class cannot be imported.
        if type(error).__name__ != "PanicException":
            raise
        raise BucketError(f"{url}: cannot make a request; check the variables AWS_*") from error


def _setup_error(message: ErrorMessage) -> BucketError | None:
    """Return an error with advice if a certificate or a setting is the cause."""
    text = message.text
    bad_certificate = _BAD_CERTIFICATE.search(message.details)
    if bad_certificate:
        reason = bad_certificate["reason"]
        text += f"; the store's certificate was rejected ({reason})"
        if reason == "UnknownIssuer":
            text += "; set AWS_CA_BUNDLE to the file of its CA"
        return Transient(text)  # like any failure to connect, this says nothing about the requested file

    bad_value = _BAD_VALUE.search(text)
    if bad_value:
        # The message has the value but not its variable, so look for the variables with that value.
        variables = [name for name in os.environ if name.startswith("AWS_")]
        candidates = [name for name in variables if os.environ[name] in bad_value.groups()]
        return BucketError(f"{text}; check {' and '.join(candidates) or 'the environment variables'}")

    for pattern, advice in _ADVICE.items():
        if re.search(pattern, text):
            return BucketError(f"{text}; {advice}")
    return None


def _request_error(error: Exception, message: ErrorMessage, permission: str) -> BucketError:
    """Classify an error by the store's response."""
    text = message.text
    match = _STATUS.search(text)
    status = int(match["status"]) if match else _NO_RESPONSE
    if "InvalidObjectState" in text:
        return Archived(f"{text}; the file is archived, so first restore it in the object store")
    if status == 404 or isinstance(error, FileNotFoundError):
        return Missing(text)
    if status == 403 and not _BAD_CREDENTIALS.search(text):
        return Forbidden(f"{text}; the credentials need the permission {permission}")
    return _outage_error(status, message) or BucketError(text)


def _outage_error(status: int, message: ErrorMessage) -> Transient | None:
    """Return an error if the store is slow, overloaded or unreachable."""
    text = message.text
    # S3 reports its own RequestTimeout with the status 400.
    if re.search("Timeout|TimedOut|timed out", text + message.details) and status in (_NO_RESPONSE, 400, 408):
        return TimedOut(f"{text}; the store did not respond in time")

    is_unavailable = status >= 500 or status == 429
    is_unreachable = status == _NO_RESPONSE and "HTTP error" in text
    if not is_unavailable and not is_unreachable:
        return None
    if "ConnectionRefused" in message.details:
        text += "; the connection was refused"
    return Transient(text)
