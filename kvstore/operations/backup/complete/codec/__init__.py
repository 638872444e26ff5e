"""Writes and reads the compressed, checksummed and optionally encrypted files of backups. See format.py."""

from kvstore.operations.backup.complete.codec.format import PIECE_BYTES, BackupError, Corrupt, KeyNeeded, is_encoded
from kvstore.operations.backup.complete.codec.keys import (
    KEYS_MAX,
    UNCHECKED_PLAINTEXT,
    missing_key,
    read_key,
    read_keys,
)
from kvstore.operations.backup.complete.codec.reader import Decoder, PieceFile
from kvstore.operations.backup.complete.codec.writer import Encoder, Recoder, encode

__all__ = [
    "BackupError",
    "Corrupt",
    "Decoder",
    "Encoder",
    "KEYS_MAX",
    "KeyNeeded",
    "PIECE_BYTES",
    "PieceFile",
    "Recoder",
    "UNCHECKED_PLAINTEXT",
    "encode",
    "is_encoded",
    "missing_key",
    "read_key",
    "read_keys",
]
