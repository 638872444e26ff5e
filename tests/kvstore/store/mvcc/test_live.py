"""The size that counts towards the quota matches the stored rows."""

import random
from pathlib import Path

from kvstore.pb import rpc_pb2 as pb
from kvstore.store.state.mvcc import deletes, live, schema
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.live import MARK_BYTES, load_live
from kvstore.store.state.mvcc.store import PAGE_BYTES, MvccStore
from tests.kvstore.store.data.snapshot_support import Side, transfer
from tests.kvstore.store.state.support import State, live_bytes


async def test_compaction_frees_the_quota_used_by_overwritten_values(tmp_path: Path) -> None:
    """Putting one key again and again fills the store. A compaction frees the space, a delete alone does not."""
    state = State(tmp_path / "s")
    for _ in range(20):
        await state.put(b"key", b"v" * 50_000)
    assert 20 * 50_000 < state.store.live.total < 20 * 51_000
    full = state.store.live.total
    await state.delete(b"key")
    assert state.store.live.total > full
    await state.apply(pb.CompactionRequest(revision=state.store.current_revision))
    assert 0 <= state.store.live.total < 1000
    state.close()


async def test_compaction_to_an_older_revision_frees_about_the_right_amount(tmp_path: Path) -> None:
    """The store records its size at intervals (size marks), so the result is accurate to within one interval."""
    state = State(tmp_path / "s")
    revisions = [await state.put(b"key%d" % (at % 3), b"v" * 10_000) for at in range(100)]
    await state.apply(pb.CompactionRequest(revision=revisions[49]))
    exact = 50 * 10_000 + 3 * 10_000
    assert exact < state.store.live.total < exact + 2 * MARK_BYTES
    # There is no older size mark, so compacting one more revision barely changes the size.
    before = state.store.live.total
    await state.apply(pb.CompactionRequest(revision=revisions[50]))
    assert before - 20_000 < state.store.live.total <= before + 1000
    assert 15 <= len(marks(state.store)) <= 20  # the marks remain, because they measure the size of the history
    await state.forget(revisions[60])
    await Compactor(state.store).run()
    assert 5 <= len(marks(state.store)) <= 9
    await state.store.flush()
    state.close()
    again = MvccStore.open(tmp_path / "s")
    assert again.live == state.store.live
    again.close()


def marks(store: MvccStore) -> list[bytes]:
    return [row for row, _ in store.scan(schema.META_LIVE + b"/", schema.LIVE_MARKS_END).rest()]


async def test_installed_snapshot_carries_the_senders_size(tmp_path: Path) -> None:
    full = tmp_path / "full"
    small = tmp_path / "small"
    sender = Side(full)
    receiver = Side(small)
    await sender.fill(range(20), 1000)
    await receiver.fill(range(3), 100_000)
    assert receiver.store.size_bytes() > sender.store.size_bytes() > PAGE_BYTES
    await transfer(sender, receiver)
    assert receiver.store.size_bytes() == sender.store.size_bytes()
    await sender.close()
    await receiver.close()


async def test_every_kind_of_write_updates_the_counted_size(tmp_path: Path) -> None:
    """After each random request, including big deletes and large revokes, the counted size matches the rows."""
    was = deletes.BIG_DELETE
    deletes.BIG_DELETE = 12
    rng = random.Random(5)
    state = State(tmp_path / "s")
    try:
        for lease in (1, 2, 3):
            await state.apply(pb.LeaseGrantRequest(ID=lease, TTL=60))
        for step in range(400):
            key = b"k%d" % rng.randrange(60)
            value = b"v" * rng.randrange(300)
            kind = rng.randrange(20)
            request: (
                pb.PutRequest | pb.DeleteRangeRequest | pb.TxnRequest | pb.LeaseRevokeRequest | pb.LeaseGrantRequest
            )
            if kind < 8:
                request = pb.PutRequest(key=key, value=value)
            elif kind < 13:
                request = pb.PutRequest(key=key, value=value, lease=rng.randrange(1, 4))
            elif kind < 15:
                request = pb.DeleteRangeRequest(key=key)
            elif kind < 16:
                request = pb.DeleteRangeRequest(key=b"k", range_end=b"k%d" % rng.randrange(9))
            elif kind < 18:
                ops = [pb.RequestOp(request_put=pb.PutRequest(key=b"t%d" % at, value=value)) for at in range(3)]
                request = pb.TxnRequest(success=ops)
            elif kind < 19:
                request = pb.LeaseRevokeRequest(ID=rng.randrange(1, 4))
            else:
                request = pb.LeaseGrantRequest(ID=rng.randrange(1, 4), TTL=60)
            await state.apply(request, *([pb.PutRequest(key=key)] if step % 3 else []))
            assert state.store.live.keys == live_bytes(state.store), (step, request)
        await state.apply(pb.CompactionRequest(revision=state.store.current_revision))
        assert state.store.live.total == live_bytes(state.store)
    finally:
        deletes.BIG_DELETE = was
        state.close()


async def test_size_is_computed_from_the_rows_if_the_store_has_no_record_of_it(tmp_path: Path) -> None:
    state = State(tmp_path / "s")
    for at in range(10):
        await state.put(b"k%d" % at, b"v" * 100)
    batch = state.store.engine.batch()
    batch.delete(schema.META_LIVE)
    state.store.write(batch)
    assert load_live(state.store.engine).total == live_bytes(state.store)
    assert live.LiveBytes().total == 0
    state.close()
