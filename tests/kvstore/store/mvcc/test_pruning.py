"""Tests physical compaction: which rows remain after pruning, and how much is read to find the others."""

import random
from pathlib import Path

import pytest

from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.store.state.mvcc import deletes, schema
from kvstore.store.state.mvcc.encoding import event_key
from kvstore.store.state.mvcc.history import pruning
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.leases import LeaseSweeper
from kvstore.store.state.mvcc.reads.range import range_
from kvstore.store.state.mvcc.store import StoreOptions
from tests.kvstore.store.state.support import State


@pytest.fixture
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pruning, "_EVENTS_PER_STEP", 4)
    monkeypatch.setattr(pruning, "_VERSIONS_PER_STEP", 2)
    monkeypatch.setattr(pruning, "_BATCH_BYTES", 100)
    monkeypatch.setattr(pruning, "_FINISHED_KEYS_MAX", 3)


def versions(state: State) -> list[bytes]:
    return [row for row, _ in state.store.scan(*schema.version_rows(b"", None)).rest()]


def events(state: State) -> list[tuple[int, int]]:
    return [schema.split_event(row) for row, _ in state.store.scan(schema.EVENT, schema.after(schema.EVENT)).rest()]


@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("swept", [0, 10**6], ids=["by events", "by a sweep"])
@pytest.mark.parametrize("seed", range(4))
async def test_pruning_keeps_exactly_the_rows_that_queries_can_reach(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int, swept: int
) -> None:
    monkeypatch.setattr(pruning, "_SWEPT_ROWS_MAX", swept)
    rng = random.Random(seed)
    state = State(tmp_path / "s")
    store = state.store
    compactor = Compactor(state.store)
    written: dict[bytes, list[tuple[int, int, bool]]] = {}  # (revision, sub, whether it is a deletion), newest first
    for _ in range(4):
        for _ in range(40):
            key = b"%d" % rng.randrange(8)
            gone = bool(written.get(key)) and not written[key][0][2]
            if gone and rng.random() < 0.3:
                revision = await state.delete(key)
                written[key].insert(0, (revision, 0, True))
            elif gone and rng.random() < 0.2:  # a delete and a put in one revision
                delete = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key))
                put = pb.RequestOp(request_put=pb.PutRequest(key=b"new" + key))
                await state.apply(pb.TxnRequest(success=[delete, put]))
                written[key].insert(0, (store.current_revision, 0, True))
                written.setdefault(b"new" + key, []).insert(0, (store.current_revision, 1, False))
            else:
                written.setdefault(key, []).insert(0, (await state.put(key), 0, False))
        first = rng.randrange(store.first_revision + 1, store.current_revision + 1)
        await state.apply(pb.CompactionRequest(revision=max(first, store.compact_revision + 1)))
        before = versions(state)
        assert not compactor.pending  # compacted revisions are not removed until they are pruned
        await state.apply(HistoryCommand(forget=first))
        await compactor.run()
        assert versions(state) != before or first < 4
        left = []
        for key, changes in written.items():
            older = [change for change in changes if change[0] <= first][:1]
            kept = [change for change in changes if change[0] >= first]
            left += [(key, *one[:2]) for one in {*kept, *[one for one in older if not one[2]]}]
        assert sorted(schema.version_key(*one) for one in left) == versions(state)
        assert sorted(one[1:] for one in left) == events(state)
    state.close()


async def test_frequently_changed_key_is_scanned_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pruning, "_EVENTS_PER_STEP", 4)
    monkeypatch.setattr(pruning, "_SWEPT_ROWS_MAX", 0)
    state = State(tmp_path / "s")
    await state.apply(*[pb.PutRequest(key=key) for _ in range(50) for key in (b"a", b"b")])
    await state.forget(state.store.current_revision)
    looked_at: list[bytes] = []
    scan = state.store.scan

    def counted(low: bytes, high: bytes) -> object:
        looked_at.append(low)
        return scan(low, high)

    monkeypatch.setattr(state.store, "scan", counted)
    await Compactor(state.store).run()
    assert [low[:2] for low in looked_at if low[:1] == schema.VERSION] == [b"va", b"vb"]
    state.close()


@pytest.mark.parametrize(("unchanged", "reads_events"), [(0, False), (2000, True)])
async def test_pruning_reads_events_only_if_few_keys_have_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, unchanged: int, reads_events: bool
) -> None:
    state = State(tmp_path / "s")
    compactor = Compactor(state.store)
    await state.apply(pb.PutRequest(key=b"hot"), *[pb.PutRequest(key=b"%d" % number) for number in range(unchanged)])
    await state.forget(state.store.current_revision)
    await compactor.run()
    await state.apply(*[pb.PutRequest(key=b"hot") for _ in range(20)])
    await state.forget(state.store.current_revision)
    read: list[bytes] = []
    monkeypatch.setattr(pruning, "event_key", lambda event: read.append(event) or event_key(event))
    await compactor.run()
    assert (bool(read), len(events(state))) == (reads_events, unchanged + 1)
    state.close()


@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("batches", range(1, 4))
async def test_interrupted_pruning_sweep_is_finished_by_reading_events(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, batches: int
) -> None:
    """A key that was deleted and created again is found only by the event of its deletion."""
    state = State(tmp_path / "s")
    puts = [pb.PutRequest(key=b"%d" % number) for number in range(9)]
    await state.apply(*puts, pb.PutRequest(key=b"last"))
    await state.forget(state.store.current_revision)
    await Compactor(state.store).run()
    await state.apply(pb.DeleteRangeRequest(key=b"0", range_end=b"9"), *puts)
    await state.forget(state.store.current_revision)
    passed = iter(range(batches - 1))

    async def crash(name: str) -> None:
        if name == "compactAfterBatch" and next(passed, None) is None:
            raise InterruptedError

    with monkeypatch.context() as patch:
        patch.setattr("kvstore.store.state.mvcc.history.deletion_progress.fail_async", crash)
        patch.setattr(pruning, "_BATCH_BYTES", 1)
        with pytest.raises(InterruptedError):
            await Compactor(state.store).run()
    monkeypatch.setattr(pruning, "_SWEPT_ROWS_MAX", 0)
    await Compactor(state.store).run()
    assert len(versions(state)) == len(events(state)) == 10
    state.close()


@pytest.mark.parametrize("again", [False, True])
async def test_pruning_waits_until_a_large_revoke_is_swept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, again
) -> None:
    """Rows of `latest` that are hidden but not swept yet may point to events that pruning would remove."""
    monkeypatch.setattr(deletes, "BIG_DELETE", 3)
    state = State(tmp_path / "s", options=StoreOptions(large_bytes=1))
    await state.apply(pb.LeaseGrantRequest(ID=7, TTL=60), *[pb.PutRequest(key=b"%d" % n, lease=7) for n in range(9)])
    await state.apply(pb.LeaseRevokeRequest(ID=7))
    await state.forget(await state.put(b"new"))
    # The second revoke moves the lease's mark past the pruned revision, while the first revoke's rows remain.
    if again:
        await state.apply(
            pb.LeaseGrantRequest(ID=7, TTL=60), pb.PutRequest(key=b"later", lease=7), pb.LeaseRevokeRequest(ID=7)
        )
    compactor = Compactor(state.store)
    sweeper = LeaseSweeper(state.store)
    assert state.store.ended
    assert not compactor.pending
    await compactor.run()
    assert state.store.get_latest(b"1") is None
    with state.store.view() as view:
        assert (await range_(view, pb.RangeRequest(key=b"\0", range_end=b"\0"))).count == 1
    await sweeper.run()
    assert compactor.pending
    await compactor.run()
    assert len(events(state)) == (3 if again else 1)
    state.close()
