"""Finds the corrupt blob file, since RocksDB's error does not name it.

A blob file has a header, followed by one record per value. A record has a header, the row's key and the value, with one
checksum for the header and one for the key and value. The search reads all record headers and keys, but only the
suspect value, which belongs to the given row or to the next row.

    file     30 bytes, the records, and 32 bytes that begin with the magic number if the file is complete
    record   sizes of key and value, expiration, CRC of these, CRC of key and value; key; value
"""

from pathlib import Path
from struct import Struct
from typing import Final

import google_crc32c

_HEAD_BYTES: Final = 30
_RECORD: Final = Struct("<QQQII")
_MAGIC: Final = b"\x37\x8f\x24\x00"


def _masked(crc: int) -> int:
    """Mask a CRC as RocksDB does, which keeps the CRC of data that contains CRCs well distributed."""
    return ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF


def corrupt_blob(folder: Path, row: bytes) -> str:
    """Return the file and offset of the corrupt value of `row`, or of the next row; "" if the values are intact."""
    nearest, locations = b"", list[tuple[Path, int]]()  # after a compaction, several files may hold the same value
    for path in sorted(folder.glob("*.blob")):
        size, at = path.stat().st_size, _HEAD_BYTES
        with path.open("rb") as file:
            while at + _RECORD.size <= size:
                file.seek(at)
                head = file.read(_RECORD.size)
                if head.startswith(_MAGIC) and at + _RECORD.size == size:
                    break
                key_bytes, value_bytes, _, head_crc, _ = _RECORD.unpack(head)
                if _masked(google_crc32c.value(head[:24])) != head_crc:
                    return f"{path} offset {at}"
                key = file.read(key_bytes)
                if key >= row and (not locations or key <= nearest):
                    locations = [*locations, (path, at)] if key == nearest else [(path, at)]
                    nearest = key
                at += _RECORD.size + key_bytes + value_bytes
    return next((f"{path} offset {at}" for path, at in locations if not _is_whole(path, at)), "")


def _is_whole(path: Path, at: int) -> bool:
    with path.open("rb") as file:
        file.seek(at)
        key_bytes, value_bytes, _, _, crc = _RECORD.unpack(file.read(_RECORD.size))
        return bool(_masked(google_crc32c.value(file.read(key_bytes + value_bytes))) == crc)
