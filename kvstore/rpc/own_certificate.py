"""Loads the certificate that this process presents: asks for its key's passphrase, and checks its expiry."""

import getpass
import os
import ssl
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import final

from kvstore.rpc.lazy_log import LazyLogger

log = LazyLogger(__name__)


def load_key_pair(context: ssl.SSLContext, cert_file: Path, key_file: Path | None, *, may_prompt: bool) -> None:
    """Raises OSError. Left to itself, OpenSSL would prompt for a passphrase at every reload, even in a service."""
    file = key_file or cert_file

    def passphrase() -> str:
        if may_prompt and (os.isatty(0) or os.isatty(2)):
            return _prompt_once(file)
        raise OSError(f"the key {file} is encrypted, and nobody can be asked for its passphrase; decrypt it")

    context.load_cert_chain(cert_file, key_file, passphrase)


@cache
def _prompt_once(file: Path) -> str:
    return getpass.getpass(f"Passphrase of {file}: ")


@final
class Expiry:
    """The expiry of the certificate that a member has loaded from a file."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._valid_until: datetime | None = None

    def update(self) -> None:
        """Note the file's certificate. Raises OSError, or ValueError if an expired one would replace a valid one."""
        from cryptography import x509  # costs 8 MB, so only a member with TLS imports it

        try:
            valid_until = x509.load_pem_x509_certificate(self._file.read_bytes()).not_valid_after_utc
        except (ValueError, x509.InvalidVersion):  # OpenSSL accepts some certificates that this parser does not
            self._valid_until = None
            return
        if self._valid_until is not None and valid_until < datetime.now(UTC) <= self._valid_until:
            raise ValueError(f"the certificate {self._file} expired at {valid_until}")
        self._valid_until = valid_until
        self.warn_if_passed()

    def warn_if_passed(self) -> None:
        if self._valid_until is not None and self._valid_until < datetime.now(UTC):
            _warn_once(self._file, self._valid_until)


@cache
def _warn_once(file: Path, valid_until: datetime) -> None:
    log.warning("this member's certificate has expired; renew it", certificate=str(file), expired=str(valid_until))
