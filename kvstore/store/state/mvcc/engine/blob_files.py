"""Finds the corrupt blob file, since RocksDB's error does not name it.

A blob file has a header, followed by one record per value. A record has a header, the row's key and the value, with one
checksum for the header and one for the key and value. The search reads all record headers and keys, but only the
suspect value, which belongs to the given row or to the next row.

    file     30 bytes, the records, and 32 bytes that begin with the magic number if the file is complete
    record   sizes of key and value, expiration, CRC of these, CRC of key and value; key; value
"""

from collections.abc import Iterator
from pathlib import Path
from struct import Struct
from typing import Final

import google_crc32c

from kvstore.common.paths import glob

_FILE_HEADER_BYTES: Final = 30
_RECORD_HEADER: Final = Struct("<QQQII")
_CHECKED_BYTES: Final = 24  # the part of a record's header that its first CRC covers
_MAGIC: Final = b"\x37\x8f\x24\x00"


def _masked(crc: int) -> int:
    """Mask a CRC as RocksDB does, which keeps the CRC of data that contains CRCs well distributed."""
    return ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF


def corrupt_blob(folder: Path, row: bytes) -> str:
    """Return the file and offset of the corrupt value of `row`, or of the next row; "" if the values are intact."""
    # The lowest key at or after `row` that has been found so far. It has no meaning while `candidates` is empty.
    nearest_key = b""
    candidates: list[tuple[Path, int]] = []  # after a compaction, several files may hold the same value
    for path in sorted(glob(folder, "*.blob")):
        for offset, key in _record_keys(path):
            if key is None:  # the record's header is corrupt
                return f"{path} offset {offset}"
            if key < row:
                continue
            if not candidates or key < nearest_key:
                nearest_key = key
                candidates = []
            if key == nearest_key:
                candidates.append((path, offset))

    for path, offset in candidates:
        if not _is_intact(path, offset):
            return f"{path} offset {offset}"
    return ""


def _record_keys(path: Path) -> Iterator[tuple[int, bytes | None]]:
    """Yield the offset and key of each record. A record with a corrupt header has the key None, and is the last."""
    size = path.stat().st_size
    offset = _FILE_HEADER_BYTES
    with path.open("rb") as file:
        while offset + _RECORD_HEADER.size <= size:
            file.seek(offset)
            head = file.read(_RECORD_HEADER.size)
            # The footer is as long as a record's header.
            is_footer = head.startswith(_MAGIC) and offset + _RECORD_HEADER.size == size
            if is_footer:
                return

            key_bytes, value_bytes, _, head_crc, _ = _RECORD_HEADER.unpack(head)
            if _masked(google_crc32c.value(head[:_CHECKED_BYTES])) != head_crc:
                yield offset, None
                return
            yield offset, file.read(key_bytes)
            offset += _RECORD_HEADER.size + key_bytes + value_bytes


def _is_intact(path: Path, offset: int) -> bool:
    with path.open("rb") as file:
        file.seek(offset)
        key_bytes, value_bytes, _, _, crc = _RECORD_HEADER.unpack(file.read(_RECORD_HEADER.size))
        content = file.read(key_bytes + value_bytes)
    return bool(_masked(google_crc32c.value(content)) == crc)
