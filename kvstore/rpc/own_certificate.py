"""Loads the certificate that this process presents: asks for its key's passphrase, and checks its dates."""

import base64
import getpass
import os
import re
import ssl
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple, final

from kvstore.rpc.lazy_log import LazyLogger

log = LazyLogger(__name__)

_CERTIFICATE: Final = re.compile(rb"-----BEGIN CERTIFICATE-----(.*?)-----END", re.DOTALL)
# A certificate's two dates in DER (RFC 5280, 4.1.2.5). The client package has no parser of certificates.
_VALIDITY: Final = re.compile(2 * rb"(?:\x17\x0d|\x18\x0f(\d\d))(\d{12})Z")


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


class Validity(NamedTuple):
    begins: datetime
    ends: datetime

    def problem(self, file: Path) -> str:
        """Return why the file's certificate is not valid now, or ""."""
        now = datetime.now(UTC)
        if now < self.begins:
            return f"the certificate {file} is not valid until {self.begins}"
        return f"the certificate {file} expired at {self.ends}" if self.ends < now else ""


def read_validity(file: Path) -> Validity | None:
    """Return the dates of the file's first certificate, or None if it has none. Raises OSError or ValueError."""
    certificate = _CERTIFICATE.search(file.read_bytes())
    dates = _VALIDITY.search(base64.b64decode(certificate[1])) if certificate else None
    return Validity(_date(dates[1], dates[2]), _date(dates[3], dates[4])) if dates else None


def _date(century: bytes | None, rest: bytes) -> datetime:
    century = century or (b"20" if rest < b"50" else b"19")
    return datetime.strptime((century + rest).decode(), "%Y%m%d%H%M%S").replace(tzinfo=UTC)


@final
class Expiry:
    """The dates of the certificate that a member has loaded from a file."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._loaded: Validity | None = None

    def update(self) -> None:
        """Note the file's certificate. Raises OSError, or ValueError if an invalid one would replace a valid one."""
        validity = read_validity(self._file)
        has_valid_one = self._loaded is not None and not self._loaded.problem(self._file)
        if has_valid_one and validity and (problem := validity.problem(self._file)):
            raise ValueError(problem)
        self._loaded = validity
        self.warn_if_passed()

    def warn_if_passed(self) -> None:
        if self._loaded is not None and self._loaded.ends < datetime.now(UTC):
            _warn_once(self._file, self._loaded.ends)


@cache
def _warn_once(file: Path, valid_until: datetime) -> None:
    log.warning("this member's certificate has expired; renew it", certificate=str(file), expired=str(valid_until))
