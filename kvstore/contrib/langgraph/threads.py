"""Where the checkpoints of LangGraph's threads (its conversations) are stored. Values are already serialized here.

    records/THREAD/NAMESPACE/ID/state/          a checkpoint (see records.py)
    records/THREAD/NAMESPACE/ID/pending/TASK/   all writes of one task

A checkpoint and its index entries are written and deleted in one transaction.

A *channel* is one field of a graph's state. The value of a *delta channel* is stored in only some checkpoints. For the
others, LangGraph goes back to the nearest ancestor that has the value, and replays the writes since then.
"""

from collections.abc import AsyncIterator, Collection, Sequence
from typing import Final

from kvstore.client import Client
from kvstore.contrib.key_paths import folder, map_concurrently
from kvstore.contrib.langgraph.checkpoints import Address, Query, Saved, State, Write, decode_writes, encode_writes
from kvstore.contrib.langgraph.indexes import Indexes
from kvstore.contrib.langgraph.records import Records

_STATE: Final = b"state/"
_PENDING: Final = b"pending/"


class Threads:
    def __init__(self, client: Client, prefix: bytes) -> None:
        self._client = client
        self._records = Records(client, prefix)
        self._indexes = Indexes(client, prefix)

    async def put(self, address: Address, state: State) -> None:
        index_entries = self._indexes.insertion(address, state.summary())
        # A large value takes several requests. It is not written if another write or a deletion comes between them.
        is_written = False
        while not is_written:
            is_written = await self._records.write(address.path + _STATE, state.encode(), also=index_entries)

    async def put_writes(self, address: Address, task: str, writes: Sequence[Write]) -> None:
        """Add the writes of one LangGraph task. A write at a position that is already taken is ignored.

        Special writes, such as errors and interrupts, have negative positions and do replace earlier ones.
        """
        path = address.path + _PENDING + folder(task)
        stored = None  # assume that nothing is stored yet, since most tasks write only once
        revision = 0  # revision 0 requires that the record does not exist yet
        while True:
            merged = _merge_writes(decode_writes(stored), writes)
            value = encode_writes(merged)
            if not merged or value == stored:
                return
            if await self._records.write(path, value, revision=revision):
                return
            stored, revision = await self._records.read(path)

    async def get(self, address: Address) -> Saved | None:
        # The state's key sorts after the writes' keys, so it is read last. If the state still exists at that point, no
        # concurrent deletion can have removed any of the writes.
        values = await self._records.read_all(address.path)
        state = values.pop(address.path + _STATE, None)
        if state is None:
            return None
        writes = [write for value in values.values() for write in decode_writes(value)]
        writes.sort(key=lambda write: (write.task_path, write.task, write.position))
        return Saved(address, State.decode(state), writes)

    async def find(self, query: Query) -> AsyncIterator[Saved]:
        """Yield checkpoints thread by thread, and the newest of a thread first."""
        if query.limit is not None and query.limit <= 0:
            return

        count = 0
        async for address, summary in self._indexes.find(query):
            # A summary can rule a checkpoint out without reading it, unless its metadata was too large to include.
            if summary.metadata and not query.matches_metadata(summary.metadata):
                continue
            saved = await self.get(address)
            if saved is None or not query.matches_metadata(saved.state.metadata):
                continue
            yield saved
            count += 1
            if count == query.limit:
                return

    async def delete_threads(self, threads: Sequence[str]) -> None:
        for thread in threads:
            await self._client.txn(
                then=[*self._indexes.thread_deletion(thread), *self._records.deletion(folder(thread))]
            )

    async def delete_runs(self, runs: Collection[str]) -> None:
        if runs:
            addresses = [address async for address, summary in self._indexes.find(Query()) if summary.run in runs]
            await map_concurrently(self._delete, addresses)

    async def copy(self, source: str, target: str) -> None:
        """Copy a thread, oldest checkpoint first, so that an interrupted copy is still a valid earlier state."""
        newest_first = await self._indexes.addresses(source)
        for address in reversed(newest_first):
            if saved := await self.get(address):
                await self._copy_checkpoint(saved, address._replace(thread=target))

    async def _copy_checkpoint(self, saved: Saved, target: Address) -> None:
        writes_by_task: dict[str, list[Write]] = {}
        for write in saved.writes:
            writes_by_task.setdefault(write.task, []).append(write)

        for task, writes in writes_by_task.items():
            await self.put_writes(target, task, writes)
        await self.put(target, saved.state)

    async def keep_latest(self, threads: Sequence[str]) -> None:
        """Delete old checkpoints. Keep each namespace's latest one, and the ancestors that its delta channels need."""
        for thread in threads:
            addresses = await self._indexes.addresses(thread)
            needed = set()
            for latest in _latest_by_namespace(addresses).values():
                async for address in self._with_needed_ancestors(latest):
                    needed.add(address)

            obsolete = [address for address in addresses if address not in needed]
            await map_concurrently(self._delete, obsolete)

    async def _with_needed_ancestors(self, address: Address) -> AsyncIterator[Address]:
        """Yield the checkpoint, and its ancestors back to a stored value of each of its delta channels."""
        saved = await self.get(address)
        if saved is None:
            return

        channels_without_value = set(saved.state.replayed_channels)
        while saved is not None:
            yield saved.address
            channels_without_value.difference_update(saved.state.stored_channels)
            if not channels_without_value or not saved.state.parent:
                return
            saved = await self.get(address._replace(id=saved.state.parent))

    async def _delete(self, address: Address) -> None:
        await self._client.txn(then=[*self._indexes.deletion(address), *self._records.deletion(address.path)])


def _latest_by_namespace(newest_first: Sequence[Address]) -> dict[str, Address]:
    latest = {}
    for address in reversed(newest_first):
        latest[address.namespace] = address  # replaces an older checkpoint
    return latest


def _merge_writes(stored: Sequence[Write], new: Sequence[Write]) -> list[Write]:
    by_position = {write.position: write for write in stored}
    taken = {position for position in by_position if position >= 0}
    for write in new:
        if write.position not in taken:
            by_position[write.position] = write
    return list(by_position.values())
