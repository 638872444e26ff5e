"""The file format of complete backups and shipped logs: a readable header, then a compressed body.

    "kvstore KIND 1\\n"   the kind of file and the version of the format
    block                 the header as JSON, which is never encrypted, so that files can be listed without a key
    blocks                the body: Zstandard frames, inside one Cobblestone-256 message if it is encrypted
    empty block           the end

A block is its length, its XXH3 checksum and its data. Each checksum is seeded with the one before it, so a block that
is changed, missing or out of order is found before its data is used, and without the key. Cobblestone is the C2SP
format for chunked encryption. The header is passed to it as the context, so the header is authenticated too.
"""

import re
from struct import Struct
from typing import Final

PIECE_BYTES: Final = 1 << 20  # how much of a stream is read or written at once
BLOCK_BYTES_MAX: Final = 4 << 20  # a header must fit into one block
VERSION: Final = 1
FIRST_LINE: Final = re.compile(rb"kvstore (?P<kind>[a-z]+) (?P<version>[0-9]+)\n")  # "kvstore backup 1\n"
BLOCK_HEAD: Final = Struct(">IQ")  # the length and the checksum of a block
END_BLOCK: Final = b""


class BackupError(Exception):
    """A backup operation failed. The message is one line that names the file and the cause."""


class Corrupt(BackupError):
    """The file is damaged, so no key and no other version could read it."""


class KeyNeeded(BackupError):
    """The file is encrypted, and no key was given."""


def is_encoded(start: bytes) -> bool:
    """Whether a file that begins with these bytes has this format."""
    return start.startswith(b"kvstore ")
