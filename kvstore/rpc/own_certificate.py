"""Loads the certificate that this process presents, and asks for its key's passphrase."""

import getpass
import os
import ssl
from functools import cache
from pathlib import Path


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
