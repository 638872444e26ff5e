"""Iterating over versions returns the right ones, without reading the older history."""

from pathlib import Path
from random import Random

import pytest

from kvstore.pb import rpc_pb2 as pb
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.hash import corrupt_key, hash_kv
from kvstore.store.state.mvcc.reads import versions
from kvstore.store.state.mvcc.reads.versions import Versions
from kvstore.store.state.mvcc.scans import Scan
from tests.kvstore.store.state.support import State


@pytest.mark.parametrize("rows_min", [1, 3, 32])
async def test_iterator_finds_the_versions_between_two_revisions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rows_min: int
) -> None:
    monkeypatch.setattr(versions, "_ROWS_MIN", rows_min)
    monkeypatch.setattr(versions, "_ROWS_MAX", rows_min)
    state = State(tmp_path / "s")
    rng = Random(rows_min)
    made: dict[bytes, list[int]] = {}
    for _ in range(200):
        key = rng.choice([b"a", b"a\0", b"a\0\xff", b"ab", b"b", b"\xff"])
        made.setdefault(key, []).insert(0, await state.put(key))
    for _ in range(30):
        oldest, newest = sorted(rng.sample(range(1, 202), 2))
        walk = Versions(state.store, b"", None, oldest, newest)
        found = []
        while not walk.done:
            found += [
                (schema.version_user_key(prefix), revision)
                for prefix, revision, _ in [schema.split_version(row) for row, _ in walk.next()]
            ]
        wanted = []
        for key, revisions in sorted(made.items()):
            wanted += [(key, at) for at in revisions if oldest < at <= newest]
            wanted += [(key, at) for at in revisions if at <= oldest][:1]
        assert found == wanted
    state.close()


async def test_a_hash_does_not_read_the_history(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    state = State(tmp_path / "s")
    for _ in range(300):
        await state.apply(*[pb.PutRequest(key=b"%d" % number) for number in range(20)])
    await state.apply(pb.CompactionRequest(revision=state.store.current_revision))
    real = Scan.rows
    read = 0

    def rows(self: Scan, count: int) -> list[tuple[bytes, bytes]]:
        nonlocal read
        found = real(self, count)
        read += len(found)
        return found

    monkeypatch.setattr(Scan, "rows", rows)
    await hash_kv(state.store, 0)
    assert await corrupt_key(state.store) is None
    assert read < 20 * 100, "of 6000 rows"
    state.close()
