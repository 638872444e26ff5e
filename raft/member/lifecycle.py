"""Lifecycle: starts a member, runs its background tasks, and stops it."""

import asyncio
import logging
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Final, NamedTuple, final
from weakref import WeakValueDictionary

from raft.config import MIB, Config, NodeConfig
from raft.core.status import Status
from raft.errors import ConfigError, Corrupt, Diverged, Forked, LostEntries, Stopped
from raft.member.backup import Backup
from raft.member.cluster import Cluster
from raft.member.directory import Directory
from raft.member.machine import Machine
from raft.member.outbox import SAVE_POINT, CommandOutbox
from raft.member.process import kept_from_children, process_id
from raft.member.state import State, encode
from raft.node import Node
from raft.runtime import Runtime
from raft.storage.directory import SEGMENT_BYTES
from raft.storage.file_system import FileSystem, OsFileSystem
from raft.transport.base import Network
from raft.types import Role

logger = logging.getLogger("raft.member")

ELECTION_TICKS: Final = 10
# Wait this long before bootstrapping, so that an existing cluster that lists this address can contact us first.
BOOTSTRAP_TICKS: Final = 25
SAVE_POINT_BYTES_PER_SECOND: Final = MIB  # a larger state is saved less often, to limit the time spent on saving
UNKNOWN: Final = "; the outcome of the command is unknown"

_used: Final[WeakValueDictionary[int, State]] = WeakValueDictionary()


class Environment(NamedTuple):
    """The network, disk and runtime of a member. A simulation replaces them."""

    network: Network
    files: FileSystem
    runtime: Runtime
    segment_bytes: int = SEGMENT_BYTES  # the log is compacted by whole segments


@final
class Lifecycle:
    """Connects a Node to its directory, network and client sessions. These parts exist only after `start`."""

    def __init__(
        self,
        state: State,
        path: Path,
        address: str,
        peers: list[str],
        *,
        join: str | None,
        listen: str,
        backup: Backup | None,
        election_seconds: float,
        checkpoint_seconds: float,
        hand_over_if_unfit: bool,
        environment: Environment,
    ) -> None:
        self.address = address
        self.join = join
        self.tick_seconds = election_seconds / ELECTION_TICKS
        self._state = state
        self._path = path
        self._peers = peers
        self._listen = listen
        self._backup = backup
        self._process = 0  # the ID of the process that has started the member
        self._election_seconds = election_seconds
        self._save_point_seconds = checkpoint_seconds
        self._hand_over_if_unfit = hand_over_if_unfit
        self._network, self._files, self._runtime, self._segment_bytes = environment
        self._runner: asyncio.Task[None] | None = None
        self._stopping = asyncio.Event()
        self._changed = asyncio.Event()  # set when the node's role, term or leader changes, and when the member stops
        self._error: Exception | None = None  # why the member has stopped by itself

    async def start(self) -> None:
        if id(self._state) in _used:
            raise ConfigError("a member has already applied commands to this state; create a new state and member")
        encode(self._state.dump())  # report an unusable state now, not at the first save point
        async with AsyncExitStack() as cleanup:
            cleanup.push_async_callback(self._network.close)
            cleanup.callback(self._runtime.close)
            self.directory = directory = Directory(
                self._path, self.address, self._files, self._runtime.rng, self._segment_bytes, self._backup
            )
            cleanup.callback(directory.log.close)
            if isinstance(self._files, OsFileSystem):
                cleanup.enter_context(kept_from_children(self._path / "log" / "LOCK", self._listen))
            self.outbox = CommandOutbox(directory.identity.node_id, directory.session)
            self.outbox.leads = self.leads
            self.machine = Machine(self._state, self.outbox, self._path / "state", self._files, self._runtime)
            if not directory.identity.cluster_id:
                await self.machine.propose_first_state(self._backup)
            elif self.machine.applied_index < directory.log.first_index - 1:
                raise Corrupt(f"{self._path / 'state'} is missing or outdated: {directory.advice}")
            self.cluster = Cluster(
                directory, self.machine, self._network, self._peers, self.join, self._election_seconds
            )
            cleanup.push_async_callback(lambda: self.cluster.transport.stop())  # noqa: PLW0108
            if not directory.identity.cluster_id:
                # Until there is a cluster ID, the port only serves the reports that bootstrapping needs.
                self.cluster.transport = self._network.transport(
                    0, self.outbox.node_id, self.address, self.cluster.respond
                )
                await self.cluster.transport.start(lambda messages: None)
                await self._discover(may_bootstrap=False)
            else:
                await self._start_node()
            _used[id(self._state)] = self._state
            self._backup = None
            self._process = process_id()
            self._runner = asyncio.create_task(self._run(cleanup.pop_all()))

    async def stop(self) -> None:
        """Hand over the leadership, and wait until everything is released."""
        self._check_process()
        try:
            if self.is_leader and self.cluster.transport.connected():
                await self.cluster.node.transfer_leadership()
        finally:
            self._stopping.set()
        if self._runner is not None:
            await asyncio.shield(self._runner)

    async def wait_stopped(self) -> None:
        self._check_process()
        if self._runner is not None:
            await asyncio.shield(self._runner)
        if self._error is not None:
            raise self._error

    async def _discover(self, may_bootstrap: bool) -> None:
        if await self.cluster.discover(self._runtime.rng.below(2**63 - 1) + 1, may_bootstrap):
            await self.cluster.transport.stop()
            await self._start_node()

    async def _start_node(self) -> None:
        cluster = self.cluster
        directory = self.directory
        own = self.directory.identity
        core = Config(node_id=own.node_id, election_ticks=ELECTION_TICKS)
        cluster.transport = self._network.transport(own.cluster_id, own.node_id, self.address, cluster.respond)
        cluster.node = Node(
            # The event loop is shared with the application, so an fsync must not block it.
            NodeConfig(
                core=core,
                tick_seconds=self.tick_seconds,
                sync="thread",
                thrift_seconds=0.005,
                catch_up_entries=0,
                check_fitness=True,
                hand_over_if_unfit=self._hand_over_if_unfit,
                shares_event_loop=True,
            ),
            directory.log,
            self.machine,
            cluster.transport,
            proposals=self.outbox,
            runtime=self._runtime,
            loaded=directory.loaded,
        )
        cluster.node.on_configuration.append(cluster.on_configuration)
        cluster.node.on_change.append(self._on_change)
        await cluster.node.start()
        cluster.is_running = True
        logger.info("%s is node %x of cluster %x", self.address, own.node_id, own.cluster_id)

    async def _run(self, cleanup: AsyncExitStack) -> None:
        """Run the background tasks until `stop` is called or one of them fails, and then release everything."""
        if self._runner is None:  # an eager task starts before `start` has stored it
            await asyncio.sleep(0)
        tasks = [asyncio.create_task(work) for work in (self._stopping.wait(), self._maintain(), self._survey())]
        async with cleanup:
            try:
                for task in (await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))[0]:
                    task.result()
            except Exception as error:  # `wait_stopped` raises this error, and other calls chain it to Stopped
                logger.error("%s stops: %s", self.address, error)
                self._error = error
            finally:
                self._stopping.set()
                self._changed.set()
                self.machine.expects_comparison = False
                self.machine.changed.set()
                for sequence in self.outbox.waiting:
                    self.outbox.resolve(sequence, self.stopped(UNKNOWN))
                tasks += filter(None, [self.machine.digesting])
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
                if isinstance(self._error, LostEntries):
                    self.directory.identity.has_lost_entries = True
                    self.directory.save_identity()
                if self.cluster.is_running:
                    await self.cluster.node.stop()

    def _on_change(self, status: Status) -> None:
        self.cluster.link()
        self.outbox.resend()
        self.outbox.refuse_bound(applied_term=0)
        self._changed.set()
        self.cluster.node.wake()

    async def _maintain(self) -> None:
        """Wait for a cluster. Then resend lost commands, propose save points, and compact the log."""
        cluster = self.cluster
        machine = self.machine
        now = asyncio.get_running_loop().time
        bootstrap_at = now() + BOOTSTRAP_TICKS * self.tick_seconds
        while not cluster.is_running:
            await asyncio.sleep(self.tick_seconds)
            await self._discover(now() >= bootstrap_at)
        save_point_at = now()
        saved = 0
        while True:
            try:
                async with asyncio.timeout(min(self._election_seconds, self._save_point_seconds)):
                    failure = await cluster.node.wait_failed()
            except TimeoutError:
                own = machine.sessions.get(self.outbox.node_id)
            else:
                raise failure
            if own is not None and own.number > self.outbox.session:
                raise LostEntries(f"{self._path} is an old copy of the directory: {self.directory.advice}")
            self.outbox.resend_overdue()
            interval = max(self._save_point_seconds, machine.dump_bytes / SAVE_POINT_BYTES_PER_SECOND)
            is_due = machine.applied_index > machine.save_point_index and now() >= save_point_at + interval
            if (self.is_leader and is_due) or self._needs_comparison():
                save_point_at = now()
                self.outbox.put(SAVE_POINT)
            cluster.node.wake()
            if machine.saved_index > saved:  # keep the entries since the previous save point for members that lag
                previous = saved
                saved = machine.saved_index
                with suppress(Stopped):  # if the node has failed, the next `wait_failed` returns the cause
                    await cluster.node.compact(previous)

    def _needs_comparison(self) -> bool:
        """Return whether a doubt needs a save point: at once after a lone failure, and later at the usual interval."""
        machine = self.machine
        if not machine.doubt or machine.divergence or len(self.outbox):
            return False
        seconds = (self._runtime.clock() - machine.compared_at) / 1e9
        is_due = machine.save_point_index < machine.failed_index or seconds >= self._save_point_seconds
        turn = 1 if self.is_leader else 2  # if all members are in doubt, the leader's save point serves them all
        return is_due and seconds >= turn * machine.dump_bytes / SAVE_POINT_BYTES_PER_SECOND

    async def _survey(self) -> None:
        cluster = await self.ready()
        own = self.outbox.node_id
        while True:
            reports = await cluster.survey()
            cluster.link()
            is_worse = cluster.compare_digests(reports.values())
            if self.machine.divergence:
                self.machine.changed.set()
                for sequence in self.outbox.waiting if self.machine.doubt else ():
                    self.outbox.resolve(sequence, Diverged(self.machine.divergence + UNKNOWN))
            if is_worse:
                await cluster.node.transfer_leadership()  # a diverged member must not lead and send snapshots
            is_joining = self.join is not None and own not in cluster.node.status().configuration.voters
            if is_joining and own not in cluster.roster.removed.values():
                await cluster.request("add", self.address)
            is_in_doubt = self.machine.doubt and not self.machine.divergence
            is_settled = self.leader and not is_joining and not is_in_doubt
            await asyncio.sleep(self._election_seconds if is_settled else 2 * self.tick_seconds)

    # For the methods of Member

    @property
    def has_started(self) -> bool:
        return self._runner is not None

    @property
    def leader(self) -> str | None:
        return self.cluster.leader if self._runner and not self._stopping.is_set() else None

    @property
    def is_leader(self) -> bool:
        return self.leader == self.address

    def leads(self, term: int) -> bool:
        if not self.cluster.is_running:
            return False
        status = self.cluster.node.status()
        return (status.role, status.term) == (Role.LEADER, term) and not self._stopping.is_set()

    async def wait_changed(self) -> None:
        """Wait until the result of `leads` may have changed."""
        self._changed.clear()
        await self._changed.wait()

    async def wait_state_changed(self) -> None:
        """Wait until the state may have changed. Raises Stopped, Diverged."""
        self.check()
        self.machine.changed.clear()
        await self.machine.changed.wait()
        self.check()

    async def ready(self) -> Cluster:
        """Wait until the member has found its cluster."""
        while True:
            self.check(needs_state=False)
            if self.cluster.is_running:
                return self.cluster
            await asyncio.sleep(self.tick_seconds)

    def check(self, needs_state: bool = True) -> None:
        self._check_process()
        if self._runner is None or self._stopping.is_set():
            raise self.stopped()
        if needs_state and self.machine.divergence:
            raise Diverged(self.machine.divergence)

    def _check_process(self) -> None:
        if self._process and self._process != process_id():
            raise Forked(f"{self.address} runs in the parent process, and cannot be called after a fork")

    def stopped(self, note: str = "") -> Stopped:
        error = Stopped(f"{self.address} is not running{f' ({self._error})' if self._error else ''}{note}")
        error.__cause__ = self._error
        return error
