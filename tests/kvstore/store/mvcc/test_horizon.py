"""Tests retention ages by prefix: each key is pruned exactly as far as its own prefix requires."""

import tarfile
from pathlib import Path
from random import Random

import pytest

from kvstore.errors import KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.pb.history_pb2 import HistoryBudget, PrefixAge
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key, event_kv
from kvstore.store.state.mvcc.hash import hash_kv
from kvstore.store.state.mvcc.history import pruning
from kvstore.store.state.mvcc.history.digest import digest
from kvstore.store.state.mvcc.history.horizon import Horizon
from kvstore.store.state.mvcc.history.log import events_of
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.history.retention import due_horizon, due_revision
from kvstore.store.state.mvcc.history.state import state_at
from tests.kvstore.store.mvcc.histories import filled, joined, written
from tests.kvstore.store.state.support import State
from tests.support.seed import tiered

HOUR = 3600
EVENTS = (schema.event_from(0), schema.event_from(1000))


def test_horizon_of_a_key_comes_from_its_longest_prefix() -> None:
    horizon = Horizon.of_prefixes({b"": 5, b"a": 9, b"ab": 2, b"a\xff": 3, b"\xff": 7})
    keys = (b"\0", b"a", b"ab", b"abz", b"ac", b"a\xff\xff", b"b", b"\xff\xff")
    assert [horizon.at(key) for key in keys] == [5, 9, 2, 2, 9, 3, 5, 7]
    ranges = ((b"", b"a"), (b"ab", b"ac"), (b"ab", b"ac\0"), (b"b", None), (b"z", b"a"))
    assert [horizon.highest(*keys) for keys in ranges] == [5, 2, 9, 7, 5]


async def test_prefix_age_may_be_shorter_or_longer_than_the_default(tmp_path: Path) -> None:
    state = await filled(tmp_path / "s")  # one change per hour up to revision 101, compacted at 91
    ages = [PrefixAge(prefix=b"k1", age_seconds=HOUR), PrefixAge(prefix=b"k2", age_seconds=60 * HOUR)]
    budget = HistoryBudget(age_seconds=30 * HOUR, prefixes=ages)
    assert due_revision(state.store, budget, state.time) == 41, "what all keys forget"
    due = due_horizon(state.store, budget, state.time)
    assert [due.at(key) for key in (b"k0", b"k1", b"k2", b"k3")] == [71, 91, 41, 71]
    await state.apply(HistoryCommand(budget=budget), HistoryCommand(forget_by_key=due.encode()))
    await state.store.flush()
    state.close()
    state, now = State(tmp_path / "s"), state.time
    assert (state.store.first_revision, state.store.format) == (41, schema.FORMAT_PREFIX_RETENTION)
    for wanted in (budget, HistoryBudget()):
        assert due_horizon(state.store, wanted, now) == state.store.horizon == due
    state.close()


@pytest.mark.parametrize("seed", tiered(range(6), in_ci=2))
async def test_history_retained_by_prefix_matches_a_model(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The prefixes change during the test, and pruning is interrupted at random and restarted."""
    state = State(tmp_path / "s")
    rng = Random(seed)
    store = state.store
    states = await written(state, rng, 200)
    events = store.scan(*EVENTS).rest()
    firsts = {event_key(event): 0 for _, event in events}

    async def crash(_: str) -> None:
        if rng.random() < 0.1:
            raise InterruptedError

    async def check_answers() -> None:
        for key, first in firsts.items():
            known = [one for one in events if event_key(one[1]) == key and one[0] >= schema.event_from(first)]
            assert await joined(events_of(store, key, key + b"\0", *EVENTS)) == known
            then = await joined(state_at(store, key, key + b"\0", first))
            assert then == [kv for name, kv in states[first].items() if name == key]
            with pytest.raises(KvError, match="has been pruned"):
                await joined(state_at(store, key, key + b"\0", first - 1))

    monkeypatch.setattr("kvstore.store.state.mvcc.history.deletion_progress.fail_async", crash)
    monkeypatch.setattr(pruning, "_EVENTS_PER_STEP", 8)
    monkeypatch.setattr(pruning, "_SWEPT_ROWS_MAX", seed % 2 * 10**6)
    monkeypatch.setattr(pruning, "_VERSIONS_PER_STEP", 4)
    monkeypatch.setattr(pruning, "_BATCH_BYTES", 100)
    for compact in (50, 100, 150, 200):
        prefixes = [b"", *rng.sample([b"k0", b"k1", b"k11", b"k2", b"k25\0"], 3)]
        wanted = {prefix: rng.randrange(3, compact + 20) for prefix in prefixes}
        forget = HistoryCommand(forget_by_key=Horizon.of_prefixes(wanted).encode())
        await state.apply(pb.CompactionRequest(revision=compact), forget)
        for key, first in firsts.items():
            firsts[key] = max(first, min(compact, wanted[max(filter(key.startswith, wanted))]))
        await check_answers()
        hashes = await hash_kv(store, 0), await digest(store, store.first_revision, 200)
        while (compactor := Compactor(store)).pending:
            try:
                await compactor.run()
            except InterruptedError:
                continue
        await check_answers()
        assert (await hash_kv(store, 0), await digest(store, store.first_revision, 200)) == hashes
        for row, event in store.scan(*EVENTS).rest():
            first = firsts[event_key(event)]
            assert row >= schema.event_from(first) or states[first].get(event_key(event)) == event_kv(event)
    state.close()


async def test_prefix_retention_works_on_a_store_of_an_earlier_version(tmp_path: Path) -> None:
    """Commit 87eb394 wrote this store: a subscription, and 20 alternating puts to a and b, pruned before revision 6."""
    with tarfile.open(Path(__file__).with_name("store-87eb394.tar.xz")) as archive:
        archive.extractall(tmp_path)
    state = State(tmp_path / "store-87eb394")
    store = state.store
    state.sequence = 100
    assert (store.format, store.horizon, Compactor(store).pending) == (
        schema.FORMAT_SUBSCRIPTIONS,
        Horizon(revisions=(6,)),
        False,
    )
    budget = HistoryBudget(prefixes=[PrefixAge(prefix=b"a")])
    await state.apply(pb.CompactionRequest(revision=21), HistoryCommand(budget=budget))
    await state.apply(HistoryCommand(forget_by_key=due_horizon(store, budget, 10**9).encode()))
    await Compactor(store).run()
    assert [schema.split_event(row)[0] for row, _ in store.scan(*EVENTS).rest()] == [*range(5, 20, 2), 20, 21]
    assert (store.format, len(state.applier.queues.ledger.subscriptions)) == (schema.FORMAT_PREFIX_RETENTION, 1)
    state.close()
