"""Applies log entries to a store outside of a member, with the same applier that members use."""

from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from struct import Struct
from typing import Final, final

from kvstore.operations.recovery.restore import RestoreError
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.store.state.applier import Applier, Result
from kvstore.store.state.mvcc.events import RevisionEvents
from kvstore.store.state.mvcc.store import MvccStore, StoreError
from kvstore.store.state_machine import read_configuration
from raft.types import NO_NODE, Entry, EntryKind

# An encoded RequestBatch that has a time begins with field 1 set to 1, and the tag of field 2. The time follows as 8
# bytes, so it can be read without decoding the requests.
_BEFORE_TIME: Final = b"\x08\x01\x11"
_TIME: Final = Struct("<q")


@final
class _NoSinks:
    """Discards the applier's notifications, since no client waits for a replayed entry."""

    watched = False

    def members(self) -> None: ...
    def events(self, batch: list[RevisionEvents]) -> None: ...
    def results(self, results: list[tuple[int, Result]]) -> None: ...
    def applied(self, index: int, term: int) -> None: ...


@asynccontextmanager
async def open_store(folder: Path) -> AsyncIterator[MvccStore]:
    """Open a store, and make its changes durable if the `with` block succeeds. Raises StoreError."""
    with closing(MvccStore.open(folder)) as store:
        yield store
        await store.flush()


async def replay(store: MvccStore, batches: Iterable[list[Entry]], until: Callable[[], bool] = lambda: False) -> int:
    """Apply the entries that follow the store's last one, and return their number. Raises RestoreError, StoreError.

    Each batch is applied before the next one is requested. The replay stops after a batch if `until` returns True.
    """
    before = store.applied_index
    applier = Applier(
        store, Tasks(store), member_id=NO_NODE, boot=0, sinks=_NoSinks(), read_configuration=read_configuration
    )
    for batch in batches:
        if not batch:
            continue
        assert batch[0].index == store.applied_index + 1, f"entry {batch[0].index} after {store.applied_index}"
        try:
            await applier.apply(list(batch))
        except OSError, StoreError:
            raise  # the disk is at fault, not the entry
        except Exception as error:
            index = applier.current_index
            raise RestoreError(
                f"log entry {index} cannot be applied ({error!r}); "
                f"`kvstore restore --before-index {index}` restores everything before it"
            ) from error
        if until():
            break
    return store.applied_index - before


def entry_time(entry: Entry) -> int:
    """Return the log time of an entry in nanoseconds, or 0 if it has none because it holds no requests."""
    if entry.kind is not EntryKind.COMMAND or not entry.data.startswith(_BEFORE_TIME):
        return 0
    [time] = _TIME.unpack_from(entry.data, len(_BEFORE_TIME))
    return int(time)
