"""Where the checkpoints of LangGraph's threads (its conversations) are stored. Values are already serialized here.

    records/THREAD/NAMESPACE/ID/state/          a checkpoint (see records.py)
    records/THREAD/NAMESPACE/ID/pending/TASK/   all writes of one task
    by-namespace/THREAD/NAMESPACE/ID            a summary of the checkpoint
    by-thread/THREAD/ID/NAMESPACE               the same

ID is encoded so that the newest checkpoint sorts first. A descending read would be slow, because a member reads the
whole range to sort it. A checkpoint and its two index entries are written and deleted in one transaction.

A *channel* is one field of a graph's state. The value of a *delta channel* is stored in only some checkpoints. For the
others, LangGraph goes back to the nearest ancestor that has the value, and replays the writes since then.
"""

from collections.abc import AsyncIterator, Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, TypeAlias

from ormsgpack import packb, unpackb

from kvstore.client import Client, txn
from kvstore.client.types import prefix_end
from kvstore.contrib.key_paths import Scan, folder, map_concurrently, segment, text_of
from kvstore.contrib.langgraph.records import Records

Serialized: TypeAlias = tuple[str, bytes]  # a type and data, from LangGraph's serializer

SUMMARY_METADATA_BYTES: Final = 4096
_INVERTED: Final = bytes(range(255, -1, -1))  # a table that translates each byte B to 255 - B
_STATE: Final = b"state/"
_PENDING: Final = b"pending/"


class Address(NamedTuple):
    thread: str
    namespace: str
    id: str

    @property
    def path(self) -> bytes:
        return folder(self.thread, self.namespace) + _descending(self.id) + b"/"


class State(NamedTuple):
    checkpoint: Serialized
    metadata: Serialized
    parent: str | None
    run: str | None
    stored_channels: Sequence[str]
    replayed_channels: Sequence[str]  # LangGraph's delta channels, rebuilt from the writes of ancestor checkpoints


class Summary(NamedTuple):
    metadata: Serialized | None  # None if it is too large to repeat in the indexes
    run: str | None


class Write(NamedTuple):
    task_path: str
    task: str
    position: int  # negative for errors, interrupts and the like
    channel: str
    value: Serialized


class Saved(NamedTuple):
    address: Address
    state: State
    writes: list[Write]  # in the order in which LangGraph applies them


@dataclass(frozen=True)
class Query:
    """Filters for finding checkpoints. A field that is None matches everything."""

    thread: str | None = None
    namespace: str | None = None
    id: str | None = None
    before: str | None = None
    limit: int | None = None
    accepts: Callable[[Serialized], bool] | None = None  # a test of the metadata

    def matches_address(self, address: Address) -> bool:
        if self.before is not None and address.id >= self.before:
            return False
        return self.namespace in (None, address.namespace) and self.id in (None, address.id)

    def matches_metadata(self, metadata: Serialized) -> bool:
        return self.accepts is None or self.accepts(metadata)


class Threads:
    def __init__(self, client: Client, prefix: bytes) -> None:
        self._client = client
        self._records = Records(client, prefix)
        self._by_namespace = prefix + b"by-namespace/"
        self._by_thread = prefix + b"by-thread/"

    async def put(self, address: Address, state: State) -> None:
        _type, metadata = state.metadata
        is_small = len(metadata) <= SUMMARY_METADATA_BYTES
        summary = packb(tuple(Summary(state.metadata if is_small else None, state.run)))
        entries = [txn.put(key, summary) for key in self._index_keys(address)]
        while not await self._records.write(address.path + _STATE, packb(tuple(state)), also=entries):
            pass  # a concurrent write or deletion removed the uploaded parts, so try again

    async def put_writes(self, address: Address, task: str, writes: Sequence[Write]) -> None:
        """Add the writes of one LangGraph task. A write at a position that is already taken is ignored.

        Special writes, such as errors and interrupts, have negative positions and do replace earlier ones.
        """
        path = address.path + _PENDING + folder(task)
        stored = None  # assume that nothing is stored yet, since most tasks write only once
        revision = 0  # revision 0 requires that the record does not exist yet
        while True:
            merged = _merge_writes(_decode_writes(stored), writes)
            value = packb([tuple(write) for write in merged])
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
        writes = [write for value in values.values() for write in _decode_writes(value)]
        writes.sort(key=lambda write: (write.task_path, write.task, write.position))
        return Saved(address, State(*_restore_tuples(unpackb(state))), writes)

    async def find(self, query: Query) -> AsyncIterator[Saved]:
        """Yield checkpoints thread by thread, and the newest of a thread first."""
        if query.limit is not None and query.limit <= 0:
            return

        count = 0
        async for address, summary in self._read_summaries(query):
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
        for path in map(folder, threads):
            indexes = [txn.delete(index + path, prefix=True) for index in (self._by_namespace, self._by_thread)]
            await self._client.txn(then=[*indexes, *self._records.deletion(path)])

    async def delete_runs(self, runs: Collection[str]) -> None:
        if runs:
            addresses = [address async for address, summary in self._read_summaries(Query()) if summary.run in runs]
            await map_concurrently(self._delete, addresses)

    async def copy(self, source: str, target: str) -> None:
        """Copy a thread, oldest checkpoint first, so that an interrupted copy is still a valid earlier state."""
        for address in reversed([address async for address, _ in self._read_summaries(Query(source))]):
            if saved := await self.get(address):
                copy = address._replace(thread=target)
                tasks: dict[str, list[Write]] = {}
                for write in saved.writes:
                    tasks.setdefault(write.task, []).append(write)
                for task, writes in tasks.items():
                    await self.put_writes(copy, task, writes)
                await self.put(copy, saved.state)

    async def keep_latest(self, threads: Sequence[str]) -> None:
        """Delete old checkpoints. Keep each namespace's latest one, and the ancestors that its delta channels need."""
        for thread in threads:
            addresses = [address async for address, _ in self._read_summaries(Query(thread))]
            # The addresses are sorted newest first. In reverse, the newest of each namespace overwrites the others.
            latest = {address.namespace: address for address in reversed(addresses)}
            kept = {needed for address in latest.values() async for needed in self._with_needed_ancestors(address)}
            await map_concurrently(self._delete, [address for address in addresses if address not in kept])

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
        entries = [txn.delete(key) for key in self._index_keys(address)]
        await self._client.txn(then=[*entries, *self._records.deletion(address.path)])

    def _index_keys(self, address: Address) -> tuple[bytes, bytes]:
        thread = segment(address.thread)
        namespace = segment(address.namespace)
        id_ = _descending(address.id)
        return (
            b"%b%b/%b/%b" % (self._by_namespace, thread, namespace, id_),
            b"%b%b/%b/%b" % (self._by_thread, thread, id_, namespace),
        )

    async def _read_summaries(self, query: Query) -> AsyncIterator[tuple[Address, Summary]]:
        """Yield the index entries that match the query's thread, namespace, id and `before`."""
        # Choose the index and the range that fit the query best. `matches_address` checks the rest.
        index = self._by_thread
        prefix = self._by_thread
        start = b""
        if query.thread is not None:
            if query.namespace is None:
                prefix += folder(query.thread)
            else:
                index = self._by_namespace
                prefix = self._by_namespace + folder(query.thread, query.namespace)
            if query.before is not None:
                start = prefix_end(prefix + _descending(query.before))  # older checkpoints sort after it
            if query.id is not None:
                prefix += _descending(query.id)

        async for entry in Scan(self._client, prefix, start=start, expected=query.limit):
            segments = entry.key.removeprefix(index).split(b"/")
            if index == self._by_thread:
                thread, id_, namespace = segments
            else:
                thread, namespace, id_ = segments
            address = Address(text_of(thread), text_of(namespace), _id_of(id_))
            if query.matches_address(address):
                yield address, Summary(*_restore_tuples(unpackb(entry.value)))


def _descending(id_: str) -> bytes:
    """Encode an id so that greater ids sort first. The final tilde makes "ab" sort before its prefix "a"."""
    return id_.encode().translate(_INVERTED).hex().encode() + b"~"


def _id_of(encoded: bytes) -> str:
    return bytes.fromhex(encoded.removesuffix(b"~").decode()).translate(_INVERTED).decode()


def _restore_tuples(decoded: list[Any]) -> list[Any]:
    """Restore the tuples among decoded fields, because msgpack has only lists."""
    return [tuple(field) if isinstance(field, list) else field for field in decoded]


def _decode_writes(value: bytes | None) -> list[Write]:
    return [Write(*_restore_tuples(write)) for write in unpackb(value)] if value else []


def _merge_writes(stored: Sequence[Write], new: Sequence[Write]) -> list[Write]:
    by_position = {write.position: write for write in stored}
    taken = {position for position in by_position if position >= 0}
    for write in new:
        if write.position not in taken:
            by_position[write.position] = write
    return list(by_position.values())
