"""Tests the format of complete backups: files round-trip, and a corrupt backup is rejected with its file name."""

import io
import os
import shutil
import tracemalloc
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from kvstore.common import headroom
from kvstore.operations.backup.complete import codec, disk
from kvstore.operations.backup.complete.archive import KIND, Archive, Header, list_backups
from kvstore.operations.backup.complete.bucket import Bucket, BucketError, open_file
from kvstore.operations.backup.complete.codec import BackupError, Decoder, Encoder, Recoder, encode, read_key
from tests.support import s3

served = s3.served  # a fixture

KEY = bytes(range(32))
FILES = {"000007.sst": b"secret " * 50, "EMPTY": b"", "CURRENT": b"MANIFEST-1\n"}
HEADER = Header(
    **{"cluster_id": 2**64 - 1, "member": "m1", "index": 9, "term": 2, "revision": 7, "compact_revision": 3},
    **{"time_ns": 10**18, "version": "1", "is_current": True, "files": {}},
)

with_and_without_key = pytest.mark.parametrize("key", [None, KEY], ids=["plain", "encrypted"])


def parts_of(files: dict[str, bytes], key: bytes | None = None) -> list[bytes]:
    header = replace(HEADER, files={name: len(data) for name, data in files.items()})
    return list(encode(KIND, header.to_json(), files.values(), key))


def verify(data: bytes, key: bytes | None = None) -> None:
    Archive(io.BytesIO(data), "the-file", [key] if key else []).verify()


@with_and_without_key
def test_unpacked_files_equal_the_originals(tmp_path: Path, key: bytes | None) -> None:
    files = FILES | {"000008.blob": os.urandom(5 << 20), "000009.sst": bytes(5 << 20)}
    data = b"".join(parts_of(files, key))
    assert 5 << 20 < len(data) < 5.05 * 2**20, "zeros are compressed, and random bytes do not grow"
    assert (b"secret" in data) == (key is None)
    progress: list[int] = []
    Archive(io.BytesIO(data), "the-file", [key] if key else []).unpack(tmp_path / "store", progress.append)
    assert {path.name: path.read_bytes() for path in (tmp_path / "store").iterdir()} == files
    assert sum(progress) == sum(map(len, files.values()))


@with_and_without_key
def test_every_truncation_and_every_changed_byte_is_refused(key: bytes | None) -> None:
    data = b"".join(parts_of(FILES, key))
    verify(data, key)
    damaged = [data[:size] for size in range(len(data))] + [data + b"\0"]
    damaged += [data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in range(len(data))]
    for one in damaged:
        with pytest.raises(BackupError, match=r"^the-file "):
            verify(one, key)


def test_blocks_that_are_missing_or_swapped_are_refused() -> None:
    start, first, second, *rest = parts_of({name: os.urandom(1 << 18) for name in "abc"})
    for parts in ([start, second, first, *rest], [start, first, *rest]):
        with pytest.raises(BackupError, match=r"the block at byte \d+ does not match its checksum"):
            verify(b"".join(parts))


def test_an_encrypted_file_needs_its_key_and_authenticates_its_header() -> None:
    data = b"".join(parts_of(FILES, KEY))
    with pytest.raises(BackupError, match="is encrypted; give its key with --key-file"):
        verify(data)
    with pytest.raises(BackupError, match="encrypted with another key"):
        verify(data, bytes(32))
    decoder = Decoder(io.BytesIO(data), "the-file", KIND)
    edited = Encoder(KIND, decoder.header | {"revision": 8}, KEY)  # a forged header with valid checksums
    with pytest.raises(BackupError, match="tampered with"):
        verify(b"".join([edited.start, *map(edited._block, [*decoder.blocks(), b""])]), KEY)


@pytest.mark.parametrize(
    ("files", "cause"),
    [({"../x": 1}, "invalid file"), ({"x": -1}, "invalid file"), ({"x": 2}, "holds less"), ({"x": 0}, "holds more")],
)
def test_header_that_does_not_match_the_body_is_rejected(files: dict[str, int], cause: str) -> None:
    with pytest.raises(BackupError, match=cause):
        verify(b"".join(encode(KIND, replace(HEADER, files=files).to_json(), [b"1"])))


@with_and_without_key
def test_a_received_backup_is_checked_and_encrypted(key: bytes | None) -> None:
    first, *parts = parts_of(FILES | {"large": os.urandom(1 << 18)})
    recoder = Recoder(first, "the-stream", KIND, key)
    data = recoder.start
    for part in parts:
        assert not recoder.is_complete
        data += b"".join(recoder.add(part))
    assert recoder.is_complete
    assert (b"secret" in data) == (key is None)
    verify(data, key)
    with pytest.raises(BackupError, match="the-stream is corrupt"):
        list(Recoder(first, "the-stream", KIND, key).add(parts[-1]))


def test_memory_does_not_grow_with_the_store() -> None:
    piece = bytes(codec.PIECE_BYTES)
    count = 100
    header = replace(HEADER, files={"large": count * len(piece)}).to_json()
    verify(b"".join(parts_of(FILES, KEY)), KEY)  # a warm-up, so that imports are not measured
    tracemalloc.start()
    try:
        Archive(io.BufferedReader(codec.PieceFile(encode(KIND, header, [piece] * count, KEY))), "", [KEY]).verify()
        assert tracemalloc.get_traced_memory()[1] < 10 * len(piece)
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("text", ["", "a password", "ab" * 31, "ab" * 33])
def test_key_file_must_hold_exactly_32_bytes_in_hex(tmp_path: Path, text: str) -> None:
    (tmp_path / "key").write_text(text)
    with pytest.raises(BackupError, match="openssl rand -hex 32"):
        read_key(tmp_path / "key")
    (tmp_path / "key").write_text(KEY.hex() + "\r\n")
    assert read_key(tmp_path / "key") == KEY


@pytest.fixture(params=["folder", "s3"])
def bucket(request: pytest.FixtureRequest, tmp_path: Path) -> Bucket:
    if request.param == "s3":
        request.getfixturevalue("served")
    return Bucket("s3://backups/ours" if request.param == "s3" else tmp_path / "new" / "ours")


@pytest.mark.slow
def test_bucket_lists_backups_and_keeps_the_old_file_if_an_overwrite_fails(bucket: Bucket) -> None:
    def failing() -> Iterator[bytes]:
        yield b"half"
        raise BackupError("the source failed")

    assert bucket.list() == []
    good = b"".join(parts_of(FILES, KEY))
    for name, data in {"a.db": iter([good]), "cut.db": good[:50], "empty.db": b"", "note": b"1", "log/1": b"1"}.items():
        bucket.put(name, data)
    with pytest.raises(BackupError, match="the source failed"):
        bucket.put("a.db", failing())
    with open_file(bucket.url("a.db")) as file:
        assert file.read() == good
    cut, empty, whole = list_backups(bucket)
    assert (whole.name, whole.size, whole.is_encrypted, whole.header.revision) == ("a.db", len(good), True, 7)
    assert cut.problem.startswith(f"{bucket.url('cut.db')} is truncated")
    assert empty.problem
    assert bucket.list("log") == [("log/1", 1)]
    bucket.delete("log/1")
    bucket.delete("log/1")
    with pytest.raises(BucketError, match="log/1"), bucket.open("log/1") as file:
        file.read()


def test_writing_stops_before_the_disk_is_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def free_bytes(_: Path) -> int:
        return headroom.DISK_RESERVE_BYTES + (3 << 20) - sum(path.stat().st_size for path in tmp_path.iterdir())

    monkeypatch.setattr(headroom, "free_disk_bytes", free_bytes)
    with pytest.raises(BackupError, match="not enough disk space to write a backup"):
        Bucket(tmp_path).put("a.db", [bytes(1 << 20)] * 4)
    assert list(tmp_path.iterdir()) == []
    with pytest.raises(BackupError, match="not enough disk space to unpack a backup: it needs 68 MiB"):
        Archive(io.BytesIO(b"".join(parts_of({"x": bytes(4 << 20)}))), "").unpack(tmp_path / "store")
    shutil.rmtree(tmp_path / "store")


def test_first_writer_fails_if_a_second_writes_the_same_file(tmp_path: Path) -> None:
    earlier = disk.replacing(tmp_path / "a.db")
    earlier.__enter__().write(b"earlier")
    with disk.replacing(tmp_path / "a.db") as later:
        later.write(b"later")
        with pytest.raises(BackupError, match="another process"):
            earlier.__exit__(None, None, None)
        assert not (tmp_path / "a.db").exists()
    assert (tmp_path / "a.db").read_bytes() == b"later"
    assert (tmp_path / "a.db").stat().st_mode & 0o777 == 0o600
