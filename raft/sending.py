"""Send snapshots from the leader to members that need one.

The core names the members (Ready.snapshots_to_send). Each transfer is a task, and up to `snapshots_at_once` run
concurrently. They share one snapshot, so that it is not taken again for each member or attempt, and an interrupted
transfer can resume.

The log after the snapshot is kept until the receivers have caught up. Otherwise each would need another snapshot as
soon as it had installed the first, and under load that would repeat forever. NodeConfig.snapshot_pin_bytes limits the
disk space that a slow member can hold.

If the application has set a `deputy`, the leader calls it first. It may have other members send their snapshots, which
offloads the leader. If it cannot, the leader sends its own.

Errors here are not fatal: they are logged, and the core requests another transfer later.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias, final

from raft.config import NodeConfig
from raft.core.progress import ProgressState
from raft.core.raw_node import RawNode
from raft.runtime import Runtime
from raft.snapshot import SnapshotFailed, SnapshotHeader, SnapshotReader
from raft.state_machine import StateMachine
from raft.transport.base import Transport
from raft.types import Index, NodeId, Role, SnapshotMeta, Term

logger = logging.getLogger("raft.node")

# A callback that asks other members to send a peer a snapshot of all committed entries, in the leader's place. It
# returns True if the peer has installed one, and False to make the leader send its own. It raises SnapshotFailed to
# retry later.
Deputy: TypeAlias = Callable[[NodeId, Term], Awaitable[bool]]

# How long an unused snapshot is kept, so that a transfer can resume. It is also how long log entries are kept for a
# receiver that has stopped catching up.
KEEP_SECONDS: Final = 60.0
RETRY_SECONDS: Final = 0.1  # the wait after a first failure; it doubles with each further failure
RETRY_SECONDS_MAX: Final = 30.0  # the longest wait; causes such as a full disk do not go away quickly


@final
class SnapshotSender:
    def __init__(
        self,
        config: NodeConfig,
        state_machine: StateMachine,
        transport: Transport,
        runtime: Runtime,
        wake: Callable[[], None],
    ) -> None:
        self.deputy: Deputy | None = None
        self._config = config
        self._state_machine = state_machine
        self._transport = transport
        self._runtime = runtime
        self._wake = wake
        self._term = 0  # the term in which this node is the leader
        self._waiting: dict[NodeId, None] = {}  # the members that wait for a transfer; a dict keeps their order
        self._tasks: dict[NodeId, asyncio.Task[None]] = {}
        self._ended: list[NodeId] = []
        self._retry_seconds: dict[NodeId, float] = {}  # for members whose last transfer failed
        self._kept: _Kept | None = None
        self._taking: asyncio.Task[_Kept] | None = None
        self._pin: Index | None = None  # while a snapshot is being taken, the log after this index is kept
        # For each snapshot that another member is sending on our behalf, a lower bound on its index.
        self._deputed: list[Index] = []
        # For each member that is catching up after a snapshot: its match index, and when it last grew (in ns).
        self._catching_up: dict[NodeId, tuple[Index, int]] = {}
        self._closing: set[asyncio.Task[None]] = set()

    @property
    def pinned(self) -> Index | None:
        """The index after which the log should be kept, or None."""
        sent = self._kept.meta.index if self._kept is not None else self._pin
        wanted = [*self._deputed, *[index for index, _ in self._catching_up.values()]]
        return min(wanted if sent is None else [*wanted, sent], default=None)

    def turn(self, raw: RawNode, peers: list[NodeId]) -> None:
        """Start and clean up transfers, once per driver iteration. `peers` are the members that now need a snapshot."""
        has_transfers = self._waiting or self._tasks or self._ended or self._catching_up
        if not peers and not has_transfers and self._kept is None:
            return
        if raw.role is not Role.LEADER or raw.term != self._term:
            if self._tasks or self._kept is not None:
                self._give_up()
            self._term = raw.term
            self._waiting.clear()
            self._ended.clear()
            self._retry_seconds.clear()
            self._catching_up.clear()
        if self._catching_up:
            self._follow(raw)
        for peer in self._ended:
            raw.snapshot_failed(peer)
        self._ended.clear()
        for peer in peers:
            self._waiting[peer] = None
        kept = self._kept
        if kept is not None and kept.is_useless(raw, self._runtime.clock(), bool(self._tasks or self._waiting)):
            self._ended += list(self._tasks)  # the core will request another transfer
            self._give_up()
        while self._waiting and len(self._tasks) < self._config.snapshots_at_once:
            peer = next(iter(self._waiting))
            del self._waiting[peer]
            self._tasks[peer] = asyncio.get_running_loop().create_task(self._send(raw, peer))

    def _follow(self, raw: RawNode) -> None:
        now = self._runtime.clock()
        for peer, (index, since) in list(self._catching_up.items()):
            progress = raw.raft.progress.get(peer)
            if (
                progress is None
                or progress.state is ProgressState.SNAPSHOT
                or progress.match_index >= raw.raft.log.commit_index
                or (progress.match_index <= index and now - since > KEEP_SECONDS * 1e9)
            ):
                del self._catching_up[peer]
            elif progress.match_index > index:
                self._catching_up[peer] = progress.match_index, now

    async def stop(self) -> None:
        if self._taking is not None:
            await asyncio.gather(self._taking, return_exceptions=True)
        self._give_up()
        await asyncio.gather(*self._closing, return_exceptions=True)

    def _give_up(self) -> None:
        """Cancel every transfer, and then close the snapshot."""
        tasks = list(self._tasks.values())
        self._tasks = {}
        for task in tasks:
            task.cancel()
        kept = self._kept
        self._kept = None
        if tasks or kept is not None:
            closing = asyncio.get_running_loop().create_task(self._close(tasks, kept))
            self._closing.add(closing)
            closing.add_done_callback(self._closing.discard)

    async def _close(self, tasks: list[asyncio.Task[None]], kept: _Kept | None) -> None:
        await asyncio.gather(*tasks, return_exceptions=True)
        if kept is not None:
            try:
                await self._runtime.run_aside(kept.reader.close)
            except OSError as error:
                logger.warning("%x cannot remove a snapshot: %s", self._config.core.node_id, error)

    # One transfer

    async def _send(self, raw: RawNode, peer: NodeId) -> None:
        if peer not in self._tasks:  # an eager task starts before it is stored, and inside the driver's turn
            await asyncio.sleep(0)
        own = self._config.core.node_id
        term = self._term
        kept: _Kept | None = None
        try:
            if self._kept is None and await self._depute(raw, peer):
                return
            kept = await self._take(raw)
            kept.used_ns = self._runtime.clock()
            header = SnapshotHeader(kept.meta, own, term, kept.reader.files)
            logger.info("%x is sending %x the snapshot at %s, %d bytes", own, peer, kept.meta, header.size)
            await self._transport.send_snapshot(peer, header, kept.reader)
            kept.wanted = False  # the snapshot is no longer needed, unless another transfer fails
            self._retry_seconds.pop(peer, None)
            await self._until_it_says_so(raw, peer)
            self._catching_up[peer] = kept.meta.index, self._runtime.clock()
        except SnapshotFailed as error:
            if kept is not None:
                kept.wanted = True
            self._retry_seconds[peer] = min(self._retry_seconds.get(peer, RETRY_SECONDS / 2) * 2, RETRY_SECONDS_MAX)
            logger.warning("%x could not send %x a snapshot: %s", own, peer, error)
        except Exception as error:  # whatever the user's state machine raises; the next attempt takes a new snapshot
            logger.error("%x could not take or read a snapshot: %r", own, error)
            if kept is not None and kept is self._kept:
                self._kept = None
                await self._close([], kept)
        finally:
            if self._tasks.get(peer) is asyncio.current_task():
                del self._tasks[peer]
                if kept is not None:
                    kept.used_ns = self._runtime.clock()
                # Delay `_end` to back off. The core does not request another transfer to this peer until `_end` is
                # called.
                wait = self._retry_seconds.get(peer, 0.0)
                asyncio.get_running_loop().call_later(wait, self._end, peer, term)

    async def _depute(self, raw: RawNode, peer: NodeId) -> bool:
        if self.deputy is None:
            return False
        index = raw.commit_index
        self._deputed.append(index)
        try:
            if not await self.deputy(peer, self._term):
                return False
            self._retry_seconds.pop(peer, None)
            await self._until_it_says_so(raw, peer)
            self._catching_up[peer] = index, self._runtime.clock()
            return True
        finally:
            self._deputed.remove(index)

    def _end(self, peer: NodeId, term: Term) -> None:
        if term == self._term:
            self._ended.append(peer)
        self._wake()

    async def _take(self, raw: RawNode) -> _Kept:
        """Return the snapshot that all transfers share, creating it if needed. Cancellation does not stop that."""
        if self._kept is not None:
            return self._kept
        if self._taking is None:
            self._taking = asyncio.get_running_loop().create_task(self._open(raw))
        return await asyncio.shield(self._taking)

    async def _open(self, raw: RawNode) -> _Kept:
        if self._taking is None:  # an eager task starts before `_take` has stored it
            await asyncio.sleep(0)
        self._pin = raw.applied_index  # keep the log from here on: the snapshot will have at least this index
        try:
            reader = await self._state_machine.take_snapshot()
            configuration, context = raw.configuration_at(reader.index)
            meta = SnapshotMeta(reader.index, reader.term, configuration, context)
            self._kept = _Kept(reader, meta, self._runtime.clock())
            return self._kept
        finally:
            self._pin = None
            self._taking = None

    async def _until_it_says_so(self, raw: RawNode, peer: NodeId) -> None:
        """Wait until the peer acknowledges the snapshot. If that message is lost, the core probes the peer again."""
        for _ in range(self._config.core.election_ticks):
            progress = raw.status().progress.get(peer)
            if progress is None or progress.state is not ProgressState.SNAPSHOT:
                return
            await asyncio.sleep(self._config.tick_seconds)


@final
class _Kept:
    """A snapshot that is open for reading."""

    def __init__(self, reader: SnapshotReader, meta: SnapshotMeta, now_ns: int) -> None:
        self.reader = reader
        self.meta = meta
        self.used_ns = now_ns  # when a transfer last began or ended
        self.wanted = True  # the snapshot is still needed, because a transfer of it has failed or is running

    def is_useless(self, raw: RawNode, now_ns: int, busy: bool) -> bool:
        if self.meta.index < raw.raft.log.first_index - 1:
            return True  # the entries after the snapshot are compacted, so its receiver would need another one
        return not busy and (not self.wanted or now_ns - self.used_ns > KEEP_SECONDS * 1e9)
