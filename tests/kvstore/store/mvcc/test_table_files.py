"""Big deletes and revokes that ingest table files leave the same store as deleting key by key."""

from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import pytest

from kvstore.pb import rpc_pb2 as pb
from kvstore.store.state.mvcc import deletes, schema
from kvstore.store.state.mvcc.engine import Engine, StoreError, table_file
from kvstore.store.state.mvcc.engine.scrubbing import scrub
from kvstore.store.state.mvcc.engine.table_file import TableFile
from kvstore.store.state.mvcc.group import deletion_writer
from kvstore.store.state.mvcc.store import MvccStore
from tests.kvstore.store.state.support import State, state_hash
from tests.support.events import read_events

KEYS = [b"k%03d%b" % (number // 3, [b"", b"\0", b"\0\1x"][number % 3]) for number in range(600)]
DELETE = pb.DeleteRangeRequest(key=b"k", range_end=b"l", prev_kv=True)
AFTER_A_PUT = pb.TxnRequest(success=[{"request_put": {"key": b"a"}}, {"request_delete_range": DELETE}])


async def filled(path: Path) -> State:
    state = State(path)
    puts = [pb.PutRequest(key=key, value=bytes(5000 if at % 50 == 0 else 9), lease=1) for at, key in enumerate(KEYS)]
    await state.apply(pb.LeaseGrantRequest(ID=1, TTL=60), *puts, pb.PutRequest(key=b"l"))
    return state


def use_files(monkeypatch: pytest.MonkeyPatch) -> list[TableFile]:
    """Make a delete of all KEYS write two table files and a remainder. Returns a list of the ingested files."""
    monkeypatch.setattr(deletes, "BIG_DELETE", 100)
    monkeypatch.setattr(deletion_writer, "FILE_KEYS_MIN", 200)
    monkeypatch.setattr(deletion_writer, "FILE_BYTES", 12_000)
    files: list[TableFile] = []
    ingest = Engine.ingest

    def recording(engine: Engine, file: TableFile) -> None:
        files.append(file)
        ingest(engine, file)

    monkeypatch.setattr(Engine, "ingest", recording)
    return files


@pytest.mark.parametrize(
    "requests",
    [
        [DELETE],
        [AFTER_A_PUT, pb.PutRequest(key=KEYS[7])],
        [pb.PutRequest(key=KEYS[300], value=b"in the same group"), DELETE],
        [pb.PutRequest(key=KEYS[300], lease=1), pb.LeaseRevokeRequest(ID=1)],
    ],
)
async def test_ingesting_table_files_changes_no_response_event_or_row(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, requests
) -> None:
    small = await filled(tmp_path / "small")
    big = await filled(tmp_path / "big")
    expected = await small.apply(*requests)
    files = use_files(monkeypatch)
    with big.store.view() as before:
        results = await big.apply(*requests)
        assert before.scan(schema.event_from(before.current_revision + 1), b"f").keys(1) == []
    assert len(files) == 2
    assert [(one.revision, one.body) for one in results] == [(one.revision, one.body) for one in expected]
    assert state_hash(big.store) == state_hash(small.store)
    assert big.store.live.keys == small.store.live.keys
    assert big.store.live.written == pytest.approx(small.store.live.written, rel=0.02)
    events = [await read_events(state.store, len(KEYS) + 3, state.store.current_revision) for state in (small, big)]
    expected_events, found_events = [[event.event for one in found for event in one.events] for found in events]
    assert found_events == expected_events
    small.close()
    big.close()


async def test_ingested_files_are_in_frozen_copies_and_can_be_scrubbed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_files(monkeypatch)
    state = await filled(tmp_path / "s")
    await state.apply(DELETE)
    state.store.engine.freeze(tmp_path / "copy")
    assert await scrub(state.store)
    copy = MvccStore.open(tmp_path / "copy")
    assert state_hash(copy) == state_hash(state.store)
    copy.close()
    state.close()


async def test_no_file_is_ingested_while_level_0_has_many_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = use_files(monkeypatch)
    monkeypatch.setattr(Engine, "has_few_files", lambda _: False)
    state = await filled(tmp_path / "s")
    revision = await state.delete(b"k", b"l")
    assert not files
    assert len(state.store.scan(schema.event_from(revision), b"f").rest()) == len(KEYS)
    state.close()


async def test_a_full_disk_stops_the_delete_before_its_commit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(_: TableFile) -> None:
        raise OSError("No space left on device")

    use_files(monkeypatch)
    monkeypatch.setattr(TableFile, "_sync", full)
    state = await filled(tmp_path / "s")
    before = state_hash(state.store)
    with pytest.raises(StoreError, match=r"No space left.*free or replace the disk"):
        await state.apply(DELETE)
    assert state_hash(state.store) == before
    assert not (tmp_path / "s" / table_file.NAME).exists()
    state.close()


async def test_delete_misses_no_key_if_the_unchecked_iterator_stops_early(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unchecked_rows = Engine.unchecked_rows

    def failing(engine: Engine, low: bytes, high: bytes) -> Iterator[tuple[bytes, bytes]]:
        return islice(unchecked_rows(engine, low, high), 10)

    monkeypatch.setattr(Engine, "unchecked_rows", failing)
    state = await filled(tmp_path / "s")
    await state.delete(b"k", b"l")
    assert state.store.scan(*schema.latest_rows(b"", None)).keys(9) == [b"ll"]
    state.close()


async def test_a_corrupt_block_in_the_range_stops_the_delete(tmp_path: Path) -> None:
    state = State(tmp_path / "s")
    await state.apply(*[pb.PutRequest(key=key, value=b"<%03d>" % at * 40) for at, key in enumerate(KEYS)])
    await state.store.flush()
    state.close()
    (file,) = (tmp_path / "s").glob("*.sst")
    data = bytearray(file.read_bytes())
    data[data.rindex(b"<400>")] ^= 1  # the last match is in `latest`, whose rows follow the events
    file.write_bytes(data)
    state = State(tmp_path / "s")
    state.sequence = len(KEYS)
    with pytest.raises(StoreError, match="corrupt"):
        await state.delete(b"k", b"l")
    state.close()
