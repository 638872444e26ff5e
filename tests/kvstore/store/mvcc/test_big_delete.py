"""Deleting very many keys at once does not block the event loop. The test prints the longest stall."""

import asyncio
import time
from pathlib import Path

import pytest

from kvstore.pb import rpc_pb2 as pb
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.store.state.applier import Applier
from kvstore.store.state.mvcc.store import MvccStore, StoreOptions
from tests.kvstore.store.state.support import Entry, Sinks, entry

KEYS = 100_000


@pytest.mark.slow
async def test_big_delete_yields_to_the_event_loop(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    store = MvccStore.open(tmp_path / "s", StoreOptions(slice_ns=500_000))  # many slices, even on a fast machine
    applier = Applier(store, Tasks(store), 1, 1, Sinks())

    async def feed(one: Entry) -> None:
        await applier.apply([one])

    for at in range(0, KEYS, 500):
        await feed(
            entry(1 + at // 500, at + 1, [pb.PutRequest(key=b"k%08d" % (at + n), value=b"v") for n in range(500)])
        )
    deleting = asyncio.ensure_future(
        feed(entry(KEYS // 500 + 1, KEYS + 1, [pb.DeleteRangeRequest(key=b"k", range_end=b"l")]))
    )
    turns = 0
    worst = 0.0
    last = began = time.perf_counter()
    while not deleting.done():
        await asyncio.sleep(0)
        now = time.perf_counter()
        turns = turns + 1
        worst = max(worst, now - last)
        last = now
    await deleting
    with capsys.disabled():
        print(f"\ndelete of {KEYS} keys: {last - began:.2f} s, longest hold of the loop {worst * 1000:.1f} ms")
    assert turns > 100
    assert store.current_revision == KEYS + 2
    store.close()
