"""Loads the certificate that this process presents: asks for its key's passphrase, and checks its expiry."""

import base64
import getpass
import os
import re
import ssl
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Final, final

from kvstore.rpc.lazy_log import LazyLogger

log = LazyLogger(__name__)

_CERTIFICATE: Final = re.compile(rb"-----BEGIN CERTIFICATE-----(.*?)-----END", re.DOTALL)
# A certificate's two dates in DER (RFC 5280, 4.1.2.5). The client package has no parser of certificates.
_VALIDITY: Final = re.compile(rb"(?:\x17\x0d|\x18\x0f)\d{12,14}Z(?:\x17\x0d|\x18\x0f(\d\d))(\d{12})Z")


def load_key_pair(context: ssl.SSLContext, cert_file: Path, key_file: Path | None) -> None:
    """Raises OSError. Left to itself, OpenSSL would prompt for a passphrase at every reload, even in a service."""
    file = key_file or cert_file

    def passphrase() -> str:
        if os.isatty(0) or os.isatty(2):
            return _prompt_once(file)
        raise OSError(f"the key {file} is encrypted, and nobody can be asked for its passphrase; decrypt it")

    context.load_cert_chain(cert_file, key_file, passphrase)


@cache
def _prompt_once(file: Path) -> str:
    return getpass.getpass(f"Passphrase of {file}: ")


def read_expiry(file: Path) -> datetime | None:
    """Return when the file's first certificate expires, or None if that is unknown. Raises OSError or ValueError."""
    certificate = _CERTIFICATE.search(file.read_bytes())
    dates = _VALIDITY.search(base64.b64decode(certificate[1])) if certificate else None
    if dates is None:
        return None
    century = dates[1] or (b"20" if dates[2] < b"50" else b"19")
    return datetime.strptime((century + dates[2]).decode(), "%Y%m%d%H%M%S").replace(tzinfo=UTC)


@final
class Expiry:
    """The expiry of the certificate that a member has loaded from a file."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._valid_until: datetime | None = None

    def update(self) -> None:
        """Note the file's certificate. Raises OSError, or ValueError if an expired one would replace a valid one."""
        valid_until = read_expiry(self._file)
        if valid_until and self._valid_until and valid_until < datetime.now(UTC) <= self._valid_until:
            raise ValueError(f"the certificate {self._file} expired at {valid_until}")
        self._valid_until = valid_until
        self.warn_if_passed()

    def warn_if_passed(self) -> None:
        if self._valid_until is not None and self._valid_until < datetime.now(UTC):
            _warn_once(self._file, self._valid_until)


@cache
def _warn_once(file: Path, valid_until: datetime) -> None:
    log.warning("this member's certificate has expired; renew it", certificate=str(file), expired=str(valid_until))
