"""LangGraph's checkpointer interface. Checkpoints are serialized in the caller's thread, and threads.py stores them."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from secrets import randbelow
from typing import Any, TypeAlias

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    get_checkpoint_metadata,
)
from langgraph.checkpoint.serde.base import SerializerProtocol

from kvstore.contrib.key_paths import root
from kvstore.contrib.langgraph.checkpoints import Address, Query, Saved, Serialized, State, Write
from kvstore.contrib.langgraph.connection import Cluster, Connection
from kvstore.contrib.langgraph.threads import Threads

Change: TypeAlias = Callable[[Threads], Awaitable[None]]


class KvstoreSaver(BaseCheckpointSaver[str]):
    """A LangGraph checkpointer for synchronous and asynchronous graphs. Threads and forked processes can share it.

    cluster: the members' addresses, or a `SyncClient` for TLS, credentials and timeouts.
    prefix: the prefix of all keys that the checkpointer reads and writes.
    serde: LangGraph's serializer, such as an `EncryptedSerializer`.
    """

    def __init__(
        self, cluster: Cluster, *, prefix: str = "langgraph/checkpoints/", serde: SerializerProtocol | None = None
    ) -> None:
        super().__init__(serde=serde)
        self._connection = Connection(cluster, Threads, root(prefix))

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        saved = self._connection.run(self._get(config))
        return self._decode(saved) if saved else None

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        saved = await self._connection.arun(self._get(config))
        return self._decode(saved) if saved else None

    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        for saved in self._connection.iterate(self._find(config, filter, before, limit)):
            yield self._decode(saved)

    async def alist(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[CheckpointTuple]:
        async for saved in self._connection.aiterate(self._find(config, filter, before, limit)):
            yield self._decode(saved)

    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        address = _address(config, checkpoint["id"])
        state = self._encode(config, checkpoint, metadata)
        self._connection.run(lambda threads: threads.put(address, state))
        return _config(address)

    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        address = _address(config, checkpoint["id"])
        state = self._encode(config, checkpoint, metadata)
        await self._connection.arun(lambda threads: threads.put(address, state))
        return _config(address)

    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        self._connection.run(self._put_writes(config, writes, task_id, task_path))

    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        await self._connection.arun(self._put_writes(config, writes, task_id, task_path))

    def delete_thread(self, thread_id: str) -> None:
        self.prune([thread_id], strategy="delete")

    async def adelete_thread(self, thread_id: str) -> None:
        await self.aprune([thread_id], strategy="delete")

    def delete_for_runs(self, run_ids: Sequence[str]) -> None:
        self._connection.run(lambda threads: threads.delete_runs(set(_texts(run_ids))))

    async def adelete_for_runs(self, run_ids: Sequence[str]) -> None:
        await self._connection.arun(lambda threads: threads.delete_runs(set(_texts(run_ids))))

    def copy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        self._connection.run(lambda threads: threads.copy(str(source_thread_id), str(target_thread_id)))

    async def acopy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        await self._connection.arun(lambda threads: threads.copy(str(source_thread_id), str(target_thread_id)))

    def prune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        self._connection.run(self._prune(thread_ids, strategy))

    async def aprune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        await self._connection.arun(self._prune(thread_ids, strategy))

    def get_next_version(self, current: str | int | None, channel: None) -> str:
        """Return a version in the format of LangGraph's own checkpointers, so that their checkpoints can be copied."""
        counter, _, _random = str(current or 0).partition(".")  # a version is COUNTER.RANDOM
        return f"{int(counter) + 1:032}.{randbelow(10**16):016}"

    # The next four methods return a call, which a blocking or an asynchronous method then runs.

    def _get(self, config: RunnableConfig) -> Callable[[Threads], Awaitable[Saved | None]]:
        """Read the checkpoint that the config names, or the newest one if it names none."""
        address = _address(config, _checkpoint_id(config) or "")
        if address.id:
            return lambda threads: threads.get(address)
        return lambda threads: anext(threads.find(Query(address.thread, address.namespace, limit=1)), None)

    def _find(
        self,
        config: RunnableConfig | None,
        metadata_filter: dict[str, Any] | None,
        before: RunnableConfig | None,
        limit: int | None,
    ) -> Callable[[Threads], AsyncIterator[Saved]]:
        def accepts(serialized: Serialized) -> bool:
            metadata = self.serde.loads_typed(serialized)
            return all(metadata.get(name) == value for name, value in (metadata_filter or {}).items())

        options = _configurable(config)
        query = Query(
            thread=_text(options.get("thread_id")),
            namespace=options.get("checkpoint_ns"),
            id=_checkpoint_id(config),
            before=_checkpoint_id(before),
            limit=limit,
            accepts=accepts if metadata_filter else None,
        )
        return lambda threads: threads.find(query)

    def _put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task: str, task_path: str
    ) -> Change:
        address = _address(config, str(config["configurable"]["checkpoint_id"]))
        # LangGraph gives special channels, such as that of errors, fixed negative positions.
        encoded = [
            Write(task_path, task, WRITES_IDX_MAP.get(channel, position), channel, self.serde.dumps_typed(value))
            for position, (channel, value) in enumerate(writes)
        ]
        return lambda threads: threads.put_writes(address, task, encoded)

    def _prune(self, thread_ids: Sequence[str], strategy: str) -> Change:
        strategies = {"keep_latest": Threads.keep_latest, "delete": Threads.delete_threads}
        if strategy not in strategies:
            raise ValueError(f'strategy must be "keep_latest" or "delete", not {strategy!r}')
        return lambda threads: strategies[strategy](threads, _texts(thread_ids))

    def _encode(self, config: RunnableConfig, checkpoint: Checkpoint, metadata: CheckpointMetadata) -> State:
        metadata = get_checkpoint_metadata(config, metadata)
        # A delta channel's value is not in every checkpoint. LangGraph rebuilds it from the writes of the ancestors.
        deltas = metadata.get("counters_since_delta_snapshot") or {}
        return State(
            checkpoint=self.serde.dumps_typed(checkpoint),
            metadata=self.serde.dumps_typed(metadata),
            parent=_checkpoint_id(config),
            run=_text(metadata.get("run_id")),
            stored_channels=list(checkpoint["channel_values"]),
            replayed_channels=[channel for channel in deltas if channel in checkpoint["channel_versions"]],
        )

    def _decode(self, saved: Saved) -> CheckpointTuple:
        address, state, writes = saved
        return CheckpointTuple(
            config=_config(address),
            checkpoint=self.serde.loads_typed(state.checkpoint),
            metadata=self.serde.loads_typed(state.metadata),
            parent_config=_config(address._replace(id=state.parent)) if state.parent else None,
            pending_writes=[(write.task, write.channel, self.serde.loads_typed(write.value)) for write in writes],
        )


def _address(config: RunnableConfig, checkpoint_id: str) -> Address:
    options = config["configurable"]
    return Address(str(options["thread_id"]), options.get("checkpoint_ns") or "", checkpoint_id)


def _config(address: Address) -> RunnableConfig:
    options = {"thread_id": address.thread, "checkpoint_ns": address.namespace, "checkpoint_id": address.id}
    return {"configurable": options}


def _configurable(config: RunnableConfig | None) -> dict[str, Any]:
    if not config:
        return {}
    options: dict[str, Any] = config.get("configurable", {})
    return options


def _checkpoint_id(config: RunnableConfig | None) -> str | None:
    return _text(_configurable(config).get("checkpoint_id")) or None


def _text(identifier: object) -> str | None:
    """Convert an id to a string. Programs also use numbers and UUIDs as ids."""
    return None if identifier is None else str(identifier)


def _texts(identifiers: Sequence[str]) -> list[str]:
    if isinstance(identifiers, str):  # iterating over a string would treat each character as an ID
        raise TypeError(f"expected a list of ids, not the text {identifiers!r}")
    return [str(identifier) for identifier in identifiers]
