"""Fills the lessor's table of leases from the store: at the start, and again after a snapshot has replaced the state.

Many leases take a while to read, and entries are applied meanwhile. A lease that such an entry changes is skipped,
since the lessor already has a newer version of it.
"""

import asyncio
from typing import final

from kvstore.store.leases.lessor import Lessor
from kvstore.store.replica import Replica
from kvstore.store.state.mvcc.leases import LeaseChange, read_leases
from kvstore.store.state.mvcc.store import ReadView


@final
class LeaseLoader:
    def __init__(self, replica: Replica, lessor: Lessor) -> None:
        self._replica = replica
        self._lessor = lessor
        self._changed_during_load: set[int] | None = None  # lease ids; None while no load is running
        self._reload: asyncio.Task[None] | None = None
        replica.store.on_swap.append(self._start_reload)

    async def load(self, view: ReadView) -> None:
        """Replace the lessor's table by the leases in `view`, and close the view."""
        self._lessor.clear()
        changed: set[int] = set()
        self._changed_during_load = changed
        with view:
            async for rows in read_leases(view):
                self._lessor.load([(id_, row) for id_, row in rows if id_ not in changed])
        self._changed_during_load = None

    def note_changes(self, changes: list[LeaseChange]) -> None:
        """Keep a running load from overwriting these applied changes."""
        if self._changed_during_load is not None:
            self._changed_during_load.update(change.lease for change in changes)

    async def wait_until_loaded(self) -> None:
        """Wait until the lessor's table of leases is completely loaded."""
        while self._reload is not None and not self._reload.done():
            await asyncio.wait([self._reload])

    async def wait_until_current(self) -> None:
        """Wait until the lessor has every lease that was granted before this call. Raises KvError."""
        await self._replica.linearizable()
        await self.wait_until_loaded()

    def cancel_reload(self) -> None:
        if self._reload is not None:
            self._reload.cancel()

    def _start_reload(self) -> None:
        self.cancel_reload()
        self._reload = asyncio.get_running_loop().create_task(self.load(self._replica.store.view()))
        self._reload.add_done_callback(self._stop_member_on_error)

    def _stop_member_on_error(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._replica.fail(error)
