"""Tests reading events, including across a compaction."""

from pathlib import Path

from kvstore.pb import rpc_pb2 as pb
from kvstore.store.state.mvcc.events import prev_kv
from kvstore.store.state.mvcc.hash import hash_kv
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.reads.range import range_
from tests.kvstore.store.state.support import State
from tests.support.events import read_events


async def test_compaction_at_a_delete_keeps_its_event_and_hides_the_key(tmp_path: Path) -> None:
    """A watch that begins at the compact revision must still see a delete there (etcd#18089, #19179)."""
    state = State(tmp_path / "s")
    await state.put(b"k", b"1")  # revision 2
    await state.put(b"other")  # revision 3
    deleted = await state.delete(b"k")  # revision 4
    await state.put(b"k", b"2")  # revision 5
    await state.apply(pb.CompactionRequest(revision=deleted))
    compactor = Compactor(state.store)
    for _ in range(2):  # before and after the rows are removed
        events = await read_events(state.store, deleted, 99)
        assert [one.revision for one in events] == [4, 5]
        assert [event.is_delete for one in events for event in one.events] == [True, False]
        with state.store.view() as view:
            at = await range_(view, pb.RangeRequest(key=b"k", revision=deleted))
            assert at.count == 0
        assert prev_kv(state.store, b"k", deleted) is not None  # revision 3 is compacted, but not pruned
        assert prev_kv(state.store, b"k", 5) is None  # the key did not exist at revision 4
        assert prev_kv(state.store, b"other", 5) is not None
        await compactor.run()
    # The history is still complete, including the revisions before the compact revision.
    assert [one.revision for one in await read_events(state.store, 0, 99)] == [2, 3, 4, 5]
    state.close()


async def test_pruning_many_versions_keeps_the_readable_revisions_unchanged(tmp_path: Path) -> None:
    state = State(tmp_path / "s")
    for n in range(300):
        await state.apply(*[pb.PutRequest(key=b"k%d" % (n % 3), value=b"%d" % n)])
    compactor = Compactor(state.store)
    await state.forget(100)
    with state.store.view() as view:
        answers = [
            (await range_(view, pb.RangeRequest(key=b"k", range_end=b"l", revision=revision))).kvs
            for revision in (100, 150, 301)
        ]
        hashed = await hash_kv(view, 0)
    assert compactor.pending
    await compactor.run()
    assert not compactor.pending
    assert compactor.removed == 96
    with state.store.view() as view:
        assert answers == [
            (await range_(view, pb.RangeRequest(key=b"k", range_end=b"l", revision=revision))).kvs
            for revision in (100, 150, 301)
        ]
        assert await hash_kv(view, 0) == hashed
    state.close()


async def test_different_states_have_different_hashes(tmp_path: Path) -> None:
    found = set()
    for which in range(4):
        state = State(tmp_path / str(which))
        await state.put(b"k", b"1")
        await state.put(b"k2", b"2" if which == 1 else b"1")
        if which == 2:
            await state.delete(b"k")
        if which == 3:
            await state.put(b"k", b"1")
        with state.store.view() as view:
            found.add((await hash_kv(view, 0))[0])
            # A hash at revision 2 is reported with compact revision 0 and revision 2, whatever was written later.
            assert (await hash_kv(view, 2))[1:] == (0, 2)
        state.close()
    assert len(found) == 4
