"""Fuzzes the readers of complete backups and of shipped log parts. An input's pieces are flags, a header and a body.

The target adds the checksums, and compresses and encrypts as the flags say. The reader must return the data that was
written, and must reject the file once it is corrupted.
"""

import io
import json
from contextlib import suppress
from pathlib import Path

from cryptography.cobblestone import Cobblestone256Encryptor
from xxhash import xxh3_64_intdigest
from zstandard import ZstdCompressor

from kvstore.common.times import shown_ns
from kvstore.operations.backup.complete import archive, codec, timeline
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.codec.format import BLOCK_HEAD
from kvstore.operations.recovery import parts
from raft.types import Entry, EntryKind
from tests.kvstore.fuzz.guided.support import CUT, chunks, scratch

MODULES = (
    "kvstore.operations.backup.complete.codec",
    "kvstore.operations.backup.complete.archive",
    "kvstore.operations.backup.complete.timeline",
    "kvstore.operations.recovery.parts",
)
WORDS = (b"9" * 20, b"[" * 64, b"\\ud800", b"\\n", b"../", b"null", b"1e9", b"-", b"\x02\x00\x10\x00" * 16)

IS_PART = 1
COMPRESS = 2
ENCRYPT = 4
KEY = bytes(32)
PART = timeline.Part(last=2, first=1, data_bytes=5, time=9)


def seeds() -> list[bytes]:
    header = archive.Header(
        **{"cluster_id": 1, "member": "m", "index": 5, "term": 2, "revision": 4, "compact_revision": 0},
        **{"time_ns": 1_800_000_000 * 10**9, "version": "1", "is_current": True, "files": {"CURRENT": 3, "a.sst": 300}},
    )
    files = {0: (archive.KIND, b"".join(codec.encode(archive.KIND, header.to_json(), [b"abc", bytes(300)])))}
    with scratch() as folder:
        entries = [Entry(1, 1, b"", EntryKind.NOOP), Entry(2, 1, b"hello", EntryKind.CONFIGURATION)]
        timeline.Timeline(Bucket(folder)).write_part(
            PART, timeline.PartHeader("t", "", "1/0"), parts.encode_entries(entries), None
        )
        files[IS_PART] = timeline.KIND, (folder / PART.name).read_bytes()
    found = []
    for flag, (kind, data) in files.items():
        plain, stored = (codec.Decoder(io.BytesIO(data), "seed", kind) for _ in range(2))
        body = b"".join(plain.pieces())
        for more, content in ((0, b"".join(stored.blocks())), (COMPRESS, body), (COMPRESS | ENCRYPT, body)):
            text = json.dumps({**plain.header, "encrypted": bool(more & ENCRYPT)}).encode()
            found.append(CUT.join([bytes([flag | more, 0, 40]), text, content]))
    return found


def check(data: bytes) -> bool:
    start, header, body = [*data.split(CUT, 2), b"", b""][:3]
    flags = int.from_bytes(start[:1])
    read = _read_part if flags & IS_PART else _read_backup
    content = bytearray(_file(flags, header, body))
    with scratch() as folder:
        try:
            found = read(folder, content)
        except codec.BackupError:
            return False
        assert not flags & COMPRESS or found == body
        content[int.from_bytes(start[1:3]) % len(content)] ^= 1 + int.from_bytes(start[3:4]) % 255
        for damaged in (content, _file(flags, header, body)[:-1]):
            with suppress(codec.BackupError):
                read(folder, damaged)
                raise AssertionError("a damaged file was accepted")
    return True


def _file(flags: int, header: bytes, body: bytes) -> bytes:
    first_line = f"kvstore {timeline.KIND if flags & IS_PART else archive.KIND} 1\n".encode()
    if flags & COMPRESS:
        body = ZstdCompressor().compress(body)
    if flags & ENCRYPT:
        encryptor = Cobblestone256Encryptor(KEY, first_line + header)
        body = encryptor.update(body) + encryptor.finalize()
    file = bytearray(first_line)
    checksum = xxh3_64_intdigest(first_line)
    for block in (header, *chunks(body, 200), b""):
        checksum = xxh3_64_intdigest(block, checksum)
        file += BLOCK_HEAD.pack(len(block), checksum) + block
    return bytes(file)


def _read_backup(folder: Path, content: bytes) -> bytes:
    (folder / "a.db").write_bytes(content)
    for listed in archive.list_backups(Bucket(folder)):
        if listed.header:  # the fields that kvctl prints must be printable
            f"{listed.header.file_name} {shown_ns(listed.header.time_ns)} {listed.header.member}".encode()
    archive.Archive(io.BytesIO(content), "a.db", [KEY]).verify()
    backup = archive.Archive(io.BytesIO(content), "a.db", [KEY])
    if backup.header.store_bytes > codec.PIECE_BYTES:
        raise codec.BackupError("too large for the scratch folder")
    with scratch() as store:
        backup.unpack(store)
        assert {path.name: path.stat().st_size for path in store.iterdir()} == backup.header.files
        return b"".join((store / name).read_bytes() for name in backup.header.files)


def _read_part(folder: Path, content: bytes) -> bytes:
    (folder / timeline.PARTS).mkdir(exist_ok=True)
    (folder / PART.name).write_bytes(content)
    return parts.encode_entries(parts.read_part(timeline.Timeline(Bucket(folder)), PART, [KEY]).entries)
