"""Under steady load, a store with a retention policy stops growing."""

import asyncio
import os
from pathlib import Path

import pytest

from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.pb.history_pb2 import HistoryBudget
from kvstore.pb.rpc_pb2 import CompactionRequest, PutRequest
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.history.retention import due_revision
from tests.kvstore.store.state.support import State

ROUNDS = 60
BUDGET = 40_000_000


@pytest.mark.long
@pytest.mark.timeout(1800)
async def test_a_store_under_load_stops_growing(tmp_path: Path) -> None:
    state = State(tmp_path / "s")
    store = state.store
    compactor = Compactor(state.store)
    sizes = []
    for number in range(ROUNDS):  # each round writes 10 MB, half of it in large values
        for part in range(50):
            small = [PutRequest(key=b"k%d" % at, value=os.urandom(1000)) for at in range(part * 100, part * 100 + 100)]
            large = [PutRequest(key=b"large%d" % (number * 50 + part & 255), value=os.urandom(100_000))]
            await state.apply(*small, *large)
            state.sinks.answers.clear()
            state.sinks.revisions.clear()
        await state.apply(CompactionRequest(revision=store.current_revision))
        due = due_revision(store, HistoryBudget(bytes=BUDGET), 0)
        if due:
            await state.apply(HistoryCommand(forget=due))
            await compactor.run()
        while store.engine.merges_left:
            await asyncio.sleep(0.01)
        sizes.append(store.engine.size_bytes())
    print([size >> 20 for size in sizes])
    # The size is a sawtooth. Its peaks depend on when RocksDB merges, so growth shows in the troughs.
    assert min(sizes[40:]) < min(sizes[10:30]) + BUDGET, "over 100 MB of writes lie between the troughs"
    assert max(sizes) < 8 * BUDGET, "keys, history, 96 MB in memory, and what is not merged yet"
    state.close()
