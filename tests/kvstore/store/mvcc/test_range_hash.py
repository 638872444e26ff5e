"""Range hashes are equal on members with the same readable state, and differ if a single key differs."""

from pathlib import Path

import pytest

from kvstore.errors import COMPACTED, KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.store.state.mvcc import range_hash, schema
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.range_hash import KeyHash, RangeHash, hash_keys, hash_ranges
from tests.kvstore.store.state.support import State


async def ranges(state: State, ends: list[bytes], compact: int, revision: int, low: bytes = b"") -> list[RangeHash]:
    with state.store.view() as view:
        return [one async for one in hash_ranges(view, low, ends, compact, revision)]


async def keys(state: State, compact: int = 0) -> list[KeyHash]:
    with state.store.view() as view:
        return [one async for one in hash_keys(view, b"", b"", compact, state.store.current_revision)]


async def filled(path: Path) -> State:
    state = State(path)
    for number in range(40):
        await state.put(b"%02d" % (number % 20), b"v%d" % number)
    await state.delete(b"03")
    await state.delete(b"04")
    return state


async def test_range_hashes_are_equal_on_members_that_compact_at_different_times(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(range_hash, "RANGE_VERSIONS", 6)
    one = await filled(tmp_path / "1")
    two = await filled(tmp_path / "2")
    revision = one.store.current_revision
    for state in (one, two):
        await state.apply(pb.CompactionRequest(revision=revision - 1))
    await Compactor(one.store).run()
    first = await ranges(one, [], revision - 1, revision)
    ends = [found.end for found in first]
    assert len(ends) == 4
    assert ends[-1] == b""
    assert await ranges(two, ends, revision - 1, revision) == first
    assert await ranges(two, ends[1:], revision - 1, revision, low=ends[0]) == first[1:]
    await one.put(b"zz")  # newer than the compared revision
    assert await ranges(one, ends, revision - 1, revision) == first
    with pytest.raises(KvError) as refused:
        await ranges(two, ends, revision - 2, revision)
    assert refused.value == COMPACTED
    one.close()
    two.close()


@pytest.mark.parametrize("kind", ["value in events", "value in latest", "lost in latest", "only in latest"])
async def test_key_hashes_identify_a_single_corrupt_key(tmp_path: Path, kind: str) -> None:
    state = await filled(tmp_path / "1")
    before = await keys(state)
    assert not any(one.damaged for one in before)
    batch = state.store.engine.batch()
    row, value = state.store.scan(schema.LATEST + b"07", schema.LATEST + b"08").rest()[0]
    if kind == "value in latest":
        batch.put(row, value.replace(b"v27", b"v26"))
    elif kind == "lost in latest":
        batch.delete(row)
    elif kind == "only in latest":
        batch.put(schema.LATEST + b"070", value)
    else:
        for event, content in state.store.scan(b"e", b"f").rest():
            if b"v27" in content:
                batch.put(event, content.replace(b"v27", b"v26"))
    state.store.write(batch)
    after = await keys(state)
    changed = {one.key: one.damaged for one in set(after) - set(before)}
    assert changed == {b"070" if kind == "only in latest" else b"07": True}
    state.close()
