"""A background job that rewrites rows in batches, and resumes after a crash."""

from typing import final

from rocksdict import WriteBatch

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.store import MvccStore


class StateReplaced(Exception):
    """A Raft snapshot has replaced the store's database, so the job must start again on the new database."""


@final
class Rewrite:
    """Ties a background job to the database on which it began."""

    def __init__(self, store: MvccStore) -> None:
        self._store = store
        self.engine = store.engine
        self.budget = store.background_budget()  # the job's time slice, after which other work may run

    def raise_if_replaced(self) -> None:
        if self.engine is not self._store.engine:
            raise StateReplaced

    async def write(self, batch: WriteBatch, progress_row: bytes, revision: int) -> None:
        """Write the batch, and atomically store the revision that the job has reached. Raises StateReplaced."""
        await self.engine.wait_for_memtable(self.budget)
        self.raise_if_replaced()
        batch.put(progress_row, schema.pack_u64(revision))
        self._store.write(batch)
        await self.budget.pause_if_spent()
