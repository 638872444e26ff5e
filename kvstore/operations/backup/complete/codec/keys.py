"""The files that hold the encryption keys of backups, and the messages of a member that has no key."""

import re
from codecs import BOM_UTF8
from pathlib import Path
from typing import Final

from kvstore.common.redaction import shown_path
from kvstore.operations.backup.complete.codec.format import BackupError

KEYS_MAX: Final = 100  # maximum number of keys in a key file
# The warning of a member without a key that cannot find out whether its destination is encrypted.
UNCHECKED_PLAINTEXT: Final = "writing plaintext without --backup-key-file, though unreadable backups may be encrypted"


def missing_key(location: str) -> BackupError:
    """Return the error for a member without a key that tries to write to an encrypted destination."""
    return BackupError(
        f"{location} is encrypted, but this member has no --backup-key-file; "
        "to stop encrypting, use another destination"
    )


def read_keys(path: Path | None) -> list[bytes]:
    """Read a key file with one key per line. The first key encrypts, and any key may decrypt. Raises BackupError."""
    if path is None:
        return []
    try:
        with path.open("rb") as file:
            # Bound the read, in case this is the wrong file. Allow 64 digits and as much white space for each key.
            words = file.read(128 * KEYS_MAX).removeprefix(BOM_UTF8).split()
    except OSError as error:
        raise BackupError(f"cannot read the key file {shown_path(path)}: {error.strerror}") from None

    if len(words) > KEYS_MAX:
        raise BackupError(f"the key file {path} may hold at most {KEYS_MAX} keys")
    if not words or not all(re.fullmatch(rb"[0-9a-fA-F]{64}", word) for word in words):
        raise BackupError(
            f"the key file {path} must hold 64 hexadecimal digits on each line; create one with: openssl rand -hex 32"
        )
    return [bytes.fromhex(word.decode()) for word in words]


def read_key(path: Path | None) -> bytes | None:
    """Read the key file's first key, which is used for encryption. Raises BackupError."""
    return next(iter(read_keys(path)), None)
