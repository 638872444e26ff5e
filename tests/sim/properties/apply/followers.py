"""Stores that apply the leader's log as other members would, and the hashes that all of them must agree on."""

import shutil
import time
from hashlib import sha256
from itertools import count
from pathlib import Path
from random import Random

from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.queues.state.tasks.totals import count_totals
from kvstore.store.state.applier import Applier
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.hash import hash_kv
from kvstore.store.state.mvcc.history.erasing import erase_rows
from kvstore.store.state.mvcc.leases import LeaseSweeper
from kvstore.store.state.mvcc.store import MvccStore, StoreOptions
from kvstore.store.state_machine import read_configuration
from raft.types import Entry
from tests.kvstore.queues.state.task_index import assert_index_matches
from tests.kvstore.store.state.recount import assert_exact
from tests.kvstore.store.state.support import Sinks, state_hash

ROWS = {
    "users": schema.AUTH,
    "cluster": schema.CLUSTER,
    "leases": schema.LEASE,
    "tasks": schema.TASK,
    "receipts": schema.RECEIPT,
    "quotas": schema.QUOTA,
    "ttls": schema.TTL,
}


class Unwatched(Sinks):
    watched = False


class Follower:
    def __init__(self, folder: Path, source: MvccStore, steps: int) -> None:
        """Start from a snapshot of `source`. The store yields to the event loop after every `steps` steps of work."""
        folder.mkdir()
        self._paths = (folder / str(number) for number in count())
        self._steps = steps
        self.seconds_max = 0.0  # the CPU time per entry in the slowest batch so far
        self._open(self._copy(source))

    def _copy(self, source: MvccStore) -> MvccStore:
        path = next(self._paths)
        source.engine.freeze(path)
        return MvccStore.open(path, store_options(self._steps))

    def _open(self, store: MvccStore) -> None:
        self.store = store
        self._applier = Applier(store, Tasks(store), 0, 1, Unwatched(), read_configuration)

    async def apply(self, entries: list[Entry]) -> None:
        began = time.thread_time()
        await self._applier.apply(list(entries))
        self.seconds_max = max(self.seconds_max, (time.thread_time() - began) / len(entries))

    async def summary(self) -> dict[str, object]:
        while self.store.erased < self.store.erasures:
            await erase_rows(self.store)
        assert_exact(self.store)
        return await hashes(self.store, self._applier.queues.ledger) | {"rows": state_hash(self.store)}

    async def restart(self) -> None:
        await self.store.flush()
        self.store.close()
        self._open(MvccStore.open(self.store.engine.path, store_options(self._steps)))

    async def install(self, source: MvccStore) -> None:
        """Replace this follower's state with a snapshot of `source`, which is further ahead."""
        await source.flush()
        old = self.store.swap(self._copy(source))
        old.close()
        shutil.rmtree(old.path)


class Followers:
    """Two followers: `steady` applies entries one by one, and `erratic` uses batches, restarts and snapshots."""

    def __init__(self, folder: Path, source: MvccStore, rng: Random) -> None:
        self.steady = Follower(folder / "steady", source, 10**9)
        self.erratic = Follower(folder / "erratic", source, rng.choice([1, 50]))
        self._rng = rng

    async def follow(self, entries: list[Entry]) -> None:
        """Apply all the entries on both followers."""
        rng = self._rng
        steady = self.steady
        erratic = self.erratic
        while entries:
            size = rng.choice([2, 5, 20, 1000])
            batch = entries[:size]
            entries = entries[size:]
            for entry in batch:
                await steady.apply([entry])
            choice = rng.random()
            if choice < 0.02:
                await erratic.install(steady.store)
                continue
            await erratic.apply(batch)
            if choice < 0.12:
                await erratic.restart()
            elif choice < 0.3:
                await LeaseSweeper(erratic.store).run()
            elif choice < 0.5:
                await erase_rows(erratic.store)


def store_options(steps: int) -> StoreOptions:
    """Return store options that yield after `steps` steps rather than by the clock, so that seeds replay exactly."""
    return StoreOptions(slice_ns=steps, clock=count().__next__)


async def hashes(store: MvccStore, ledger: Ledger) -> dict[str, object]:
    """Return a hash or summary of each part of the state. None depends on the progress of background work."""
    assert ledger.totals == count_totals(TaskRows(store)), "a restore would count other totals"
    assert_index_matches(store)
    found: dict[str, object] = {
        "state": store.state,
        "seen": dict(store.seen),
        "size": store.live.keys + store.task_bytes,
        # In-memory state is compared too. A difference in memory may change the stored rows only after a rare sequence
        # of entries, so the rows alone could miss it.
        "queues in memory": sorted(ledger.queues),
        "workers in memory": sorted(ledger.workers),
    }
    with store.view() as view:
        for name, kind in ROWS.items():
            digest = sha256()
            scan = view.scan(kind, schema.after(kind))
            while rows := scan.rows(1000):
                digest.update(b"".join([b"%d %b %d %b" % (len(row), row, len(value), value) for row, value in rows]))
            found[name] = digest.hexdigest()
        found["keys"] = await hash_kv(view, 0)
    return found
