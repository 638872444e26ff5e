"""Receive a snapshot and install it.

    begin, write ... write, finish (verified and durable)   in a thread, at the pace of the sender and the disk
    InstallSnapshot -> core -> Ready.snapshot               in the driver loop, once all committed entries are applied
    state machine, then log                                 when the driver handles Ready.snapshot

There is one transfer at a time, and a newer one aborts the older. Received bytes are kept until another snapshot
begins, so a transfer that is interrupted before `finish` can resume. An error during the transfer only aborts the
transfer; an error during the installation is fatal to the node.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import final

from raft.core.raw_node import RawNode
from raft.errors import ConfigError
from raft.failpoints import fail_async
from raft.messages import InstallSnapshot, Message
from raft.runtime import Runtime
from raft.snapshot import (
    ReceivedSnapshot,
    SnapshotArrival,
    SnapshotFailed,
    SnapshotHeader,
    SnapshotReceiver,
    SnapshotWriter,
)
from raft.state_machine import StateMachine
from raft.storage.base import LogStorage
from raft.transport.base import Pace
from raft.types import NodeId, SnapshotMeta

logger = logging.getLogger("raft.node")


@final
class SnapshotInstaller(SnapshotReceiver):
    def __init__(
        self,
        node_id: NodeId,
        state_machine: StateMachine,
        runtime: Runtime,
        receive: Callable[[list[Message]], None],
        wake: Callable[[], None],
        bytes_per_second: int = 0,
    ) -> None:
        """`receive` puts messages into the node's inbox."""
        self.whole: PendingSnapshot | None = None  # a snapshot that is received completely, but not installed yet
        self._node_id = node_id
        self._state_machine = state_machine
        self._runtime = runtime
        self._receive = receive
        self._wake = wake
        self._raw: RawNode | None = None
        self._arrival: _Arrival | None = None  # the newest transfer; older ones are refused
        self._writing = asyncio.Lock()  # serializes the calls to a writer
        self._pace = Pace(bytes_per_second)
        self._stopped = False

    def start(self, raw: RawNode) -> None:
        self._raw = raw

    # Called by the transport

    async def begin(self, header: SnapshotHeader) -> SnapshotArrival:
        raw = self._raw
        if raw is None or self._stopped:
            raise SnapshotFailed(f"{self._node_id:x} is not running")
        if header.term < raw.term:
            raise SnapshotFailed(f"{self._node_id:x} is in term {raw.term}, not in {header.term}")
        if self.whole is not None:
            raise SnapshotFailed(f"{self._node_id:x} is already installing a snapshot")
        if header.meta.index <= raw.commit_index:
            self._receive([self._message(header)])  # the core's response tells the leader what we have
            raise SnapshotFailed(f"{self._node_id:x} has everything up to {raw.commit_index}")
        arrival = self._arrival = _Arrival(self, header)
        async with self._writing:
            self.check(arrival)
            try:
                writer = self._state_machine.incoming()
                here = await self._runtime.run_aside(writer.begin, header.meta, header.files)
            except (OSError, ConfigError) as error:
                logger.error("%x cannot receive a snapshot: %s", self._node_id, error)
                raise SnapshotFailed(f"{self._node_id:x} cannot receive the snapshot: {error}") from error
        arrival.writer = writer
        arrival.offsets = [here.get(file.name, 0) for file in header.files]
        logger.info("%x is receiving the snapshot at %s from %x", self._node_id, header.meta, header.sender)
        return arrival

    def check(self, arrival: _Arrival) -> None:
        """Raises SnapshotFailed when this transfer has been replaced by a newer one, or the node has stopped."""
        if self._stopped or arrival is not self._arrival:
            raise SnapshotFailed("the node has stopped" if self._stopped else "a newer snapshot has begun")

    async def write(self, arrival: _Arrival, name: str, offset: int, data: bytes) -> None:
        await self._pace.spend(len(data))
        async with self._writing:
            self.check(arrival)
            assert arrival.writer is not None, "begin() gives the arrival"
            try:
                await fail_async("snapshotBeforeWrite")
                await self._runtime.run_aside(arrival.writer.write, name, offset, data)
            except OSError as error:
                raise SnapshotFailed(f"{self._node_id:x} cannot store the snapshot: {error}") from error

    async def finish(self, arrival: _Arrival) -> None:
        async with self._writing:
            self.check(arrival)
            writer = arrival.writer
            assert writer is not None, "begin() gives the arrival"
            try:
                await fail_async("snapshotBeforeFinish")
                await self._runtime.run_aside(writer.finish)
            except asyncio.CancelledError:
                # `writer.finish` may still be running in its thread. The discard is safe, since it runs afterwards in
                # the same thread.
                await self._discard_unclaimed(writer)
                raise
            except (OSError, SnapshotFailed) as error:
                # Discard the snapshot, so that no later transfer resumes it. It may be corrupt, and after a failed
                # fsync the disk's content is unknown.
                await self._runtime.run_aside(writer.discard)
                raise SnapshotFailed(f"{self._node_id:x} has discarded the snapshot: {error}") from error
            if arrival is not self._arrival:
                await self._discard_unclaimed(writer)
            self.check(arrival)
            self._arrival = None
            done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            received = ReceivedSnapshot(arrival.header.meta, writer)
            self.whole = PendingSnapshot(self._message(arrival.header), received, done)
        self._wake()
        # The snapshot is installed even if the caller is cancelled. `shield` would then log a refusal as an error.
        await asyncio.wait([done])
        done.result()

    async def _discard_unclaimed(self, writer: SnapshotWriter) -> None:
        """Discard a fully received snapshot whose transfer was aborted. It would waste space and block the next one."""
        if not self._stopped:
            await asyncio.shield(self._runtime.run_aside(writer.discard))

    def abandon(self, arrival: _Arrival) -> None:
        if arrival is self._arrival:
            self._arrival = None

    def _message(self, header: SnapshotHeader) -> InstallSnapshot:
        meta = header.meta
        return InstallSnapshot(
            self._node_id, header.sender, header.term, meta.index, meta.term, meta.configuration, meta.context
        )

    # Called by the driver

    async def install(self, snapshot: SnapshotMeta, storage: LogStorage) -> None:
        """Install the received snapshot: first in the state machine, then in the log. Any error is fatal.

        After a crash in between, the next start finds a state that is ahead of its log and repairs that (repair_log).
        In the opposite order, the log would be replayed from the wrong index.
        """
        whole = self.whole
        assert whole is not None, f"{snapshot} has not arrived"
        assert whole.received.meta == snapshot, f"{snapshot} is not {whole.received.meta}"
        await fail_async("raftBeforeSnapshotInstall")
        await self._state_machine.install_snapshot(whole.received)
        applied = self._state_machine.applied_index
        assert applied == snapshot.index, f"the state machine is at {applied} after the snapshot at {snapshot}"
        meta = (snapshot.index, snapshot.term, snapshot.configuration, snapshot.context)
        await fail_async("raftBeforeLogReset")
        await self._runtime.run(storage.reset, *meta)
        await fail_async("raftAfterSnapshotInstall")
        logger.info("%x has installed the snapshot at %s", self._node_id, snapshot)

    async def settle(self, installed: bool) -> None:
        """Complete the transfer after the core has either installed the snapshot or found it unnecessary."""
        whole = self.whole
        self.whole = None
        assert whole is not None, "settle() without a snapshot"
        if not installed:
            await self._runtime.run_aside(whole.received.writer.discard)
        if whole.done.done():
            return
        if installed:
            whole.done.set_result(None)
        else:
            whole.fail(f"{self._node_id:x} did not need the snapshot")

    def stop(self, reason: str) -> None:
        self._stopped = True
        whole = self.whole
        self.whole = None
        if whole is not None and not whole.done.done():
            whole.fail(reason)


@final
class PendingSnapshot:
    """A completely received snapshot."""

    def __init__(self, message: InstallSnapshot, received: ReceivedSnapshot, done: asyncio.Future[None]) -> None:
        self.message = message
        self.received = received
        self.done = done  # the future that `finish` waits for

    def fail(self, reason: str) -> None:
        self.done.set_exception(SnapshotFailed(reason))
        self.done.exception()  # mark the exception as retrieved, in case nobody waits any more


@final
class _Arrival(SnapshotArrival):
    def __init__(self, receiving: SnapshotInstaller, header: SnapshotHeader) -> None:
        self.header = header
        self.offsets: list[int] = []
        self.writer: SnapshotWriter | None = None
        self._receiving = receiving

    async def write(self, file: int, offset: int, data: bytes) -> None:
        await self._receiving.write(self, self.header.files[file].name, offset, data)

    async def finish(self) -> None:
        await self._receiving.finish(self)

    def abandon(self) -> None:
        self._receiving.abandon(self)
