"""Tests the size of the history, and pruning by size and age, which never removes uncompacted revisions."""

from pathlib import Path

import pytest

from kvstore.errors import KvError
from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.pb.history_pb2 import HistoryBudget
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.history.records import (
    check_known,
    first_known,
    pruned_error,
    revision_at,
    revision_since,
    time_of,
)
from kvstore.store.state.mvcc.history.retention import SECOND_NS, daily_bytes, due_revision, history_bytes
from kvstore.store.state.mvcc.store import MvccStore
from tests.kvstore.store.mvcc.histories import DAY, filled
from tests.kvstore.store.state.support import State

MB = 1_000_000


async def test_size_limit_prunes_only_compacted_history(tmp_path: Path) -> None:
    state = await filled(tmp_path / "s")
    store = state.store
    now = state.time
    assert 8.9 * MB < history_bytes(store) < 9.1 * MB
    assert due_revision(store, HistoryBudget(), now) == 0
    assert due_revision(store, HistoryBudget(bytes=10 * MB), now) == 0
    assert due_revision(store, HistoryBudget(bytes=0), now) == 91, "what can be read by its revision stays"
    first = due_revision(store, HistoryBudget(bytes=3 * MB), now)
    assert 60 <= first <= 63
    await state.apply(HistoryCommand(forget=first))
    assert 2.8 * MB < history_bytes(store) <= 3 * MB
    assert due_revision(store, HistoryBudget(bytes=3 * MB), now) == 0, "though nothing is removed yet"
    await Compactor(store).run()
    assert 2.8 * MB < history_bytes(store) <= 3 * MB
    await state.store.flush()
    state.close()
    again = MvccStore.open(tmp_path / "s")
    assert (again.first_revision, again.format) == (first, schema.FORMAT_RETENTION)
    assert 2.8 * MB < history_bytes(again) <= 3 * MB
    again.close()


async def test_age_limit_prunes_only_compacted_history(tmp_path: Path) -> None:
    state = await filled(tmp_path / "s")
    budget = HistoryBudget(age_seconds=86_400)
    first = due_revision(state.store, budget, state.time)
    assert time_of(state.store, first) == state.time - DAY
    await state.apply(HistoryCommand(forget=first))
    assert due_revision(state.store, budget, state.time) == 0
    assert due_revision(state.store, budget, state.time + 100 * SECOND_NS) == 0, "not for each second"
    assert due_revision(state.store, budget, state.time + 3600 * SECOND_NS) == first + 1
    assert due_revision(state.store, budget, state.time + 100 * DAY) == 91
    assert 2.3 * MB < daily_bytes(state.store, state.time) < 2.7 * MB
    state.close()


async def test_pruned_error_shows_no_date_for_an_unknown_time(tmp_path: Path) -> None:
    state = await filled(tmp_path / "s")
    error = pruned_error(state.store, "revision 2", start=state.store.current_revision + 1)
    state.close()
    assert "made at an unknown time" in str(error)


async def test_request_for_pruned_history_is_refused_with_the_first_known_revision(tmp_path: Path) -> None:
    state = await filled(tmp_path / "s")
    store = state.store
    await state.apply(HistoryCommand(forget=50))
    begins = r"the history begins at revision 50, made 1972-09-29 00:00:00 UTC: {} has been pruned"
    for _ in range(2):  # before and after the rows are removed
        made = time_of(store, 50)
        assert (first_known(store), revision_at(store, made), revision_since(store, made + 1)) == (50, 50, 51)
        check_known(store, 50)
        with pytest.raises(KvError, match=begins.format("revision 49")):
            check_known(store, 49)
        with pytest.raises(KvError, match=begins.format("1972-09-28 23:59:59 UTC")):
            revision_at(store, made - 1)
        with pytest.raises(KvError, match=begins.format("1972-09-28 23:59:59 UTC")):
            revision_since(store, made - 1)
        await Compactor(store).run()
    assert not store.scan(schema.RECORD, schema.record_row(50)).keys(1)
    state.close()


def test_growth_estimate_of_an_empty_store_is_zero(tmp_path: Path) -> None:
    """A member without a retention policy computes this estimate soon after it starts."""
    state = State(tmp_path / "s")
    assert daily_bytes(state.store, 1000 * DAY) == 0
    state.close()
