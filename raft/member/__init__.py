"""Member: replicates a State with one call. It wires a Node to a directory, a network and client sessions.

state.py      State, and the encoding of commands, results and dumps
outbox.py     the commands of local callers, until their results are known
machine.py    applies each command once, and saves the state at checkpoints
directory.py  the member's identity and log on disk
cluster.py    bootstrap, membership changes by address, and the comparison of digests
sync.py       SyncMember, the blocking twin
"""

import asyncio
import inspect
import logging
import re
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from os import PathLike
from pathlib import Path
from typing import Any, Final, Generic, NamedTuple, Self, TypeVar
from weakref import WeakValueDictionary

from raft.config import MIB, Config, NodeConfig
from raft.core.status import Status
from raft.errors import ConfigError, Corrupt, DeadlineExceeded, Diverged, LostEntries, NotLeader, Stopped
from raft.member.cluster import Cluster
from raft.member.directory import Directory
from raft.member.machine import Machine
from raft.member.outbox import CHECKPOINT, Outbox
from raft.member.state import State, decode, decode_error, encode
from raft.node import Node
from raft.runtime import Runtime
from raft.storage.directory import SEGMENT_BYTES
from raft.storage.file_system import FileSystem, OsFileSystem
from raft.transport.base import Network
from raft.transport.grpc_network import GrpcNetwork, Tls
from raft.types import Role

logger = logging.getLogger("raft.member")

S = TypeVar("S", bound=State)
T = TypeVar("T")

ELECTION_TICKS: Final = 10
TIMEOUT: Final = 10.0
# A bootstrap waits this long, so that a cluster that already has this address can make itself known.
BOOTSTRAP_TICKS: Final = 25
CHECKPOINT_BYTES_PER_SECOND: Final = MIB  # a larger state is saved less often, to bound the share of time that it takes
_ADDRESS: Final = re.compile(r"([\w.-]+|\[[0-9a-fA-F:.]+\]):([1-9][0-9]{0,4})", re.ASCII)

_used: Final[WeakValueDictionary[int, State]] = WeakValueDictionary()


class Environment(NamedTuple):
    """What a simulation replaces."""

    network: Network
    files: FileSystem
    runtime: Runtime
    segment_bytes: int = SEGMENT_BYTES  # the log is compacted by whole segments


class Member(Generic[S]):
    """A member of a cluster that replicates `state`. Use it as an async context manager; see raft/README.md."""

    def __init__(
        self,
        state: S,
        directory: str | PathLike[str],
        address: str,
        peers: Iterable[str] = (),
        *,
        join: str | None = None,
        listen: str | None = None,
        tls: Tls | None = None,
        election_seconds: float = 1.0,
        checkpoint_seconds: float = 10.0,
        environment: Environment | None = None,
    ) -> None:
        if not isinstance(state, State) or inspect.iscoroutinefunction(state.apply):
            raise TypeError("`state` must be an instance of a subclass of raft.State, whose `apply` is not async")
        if type(state).dump is not State.dump and type(state).restore is State.restore:
            raise TypeError(f"{type(state).__name__} overrides `dump`, so it must also override `restore`")
        if isinstance(peers, str):
            raise TypeError("`peers` must be a list of addresses")
        self._peers = sorted(map(_checked, {address, *peers}))
        if join is not None and (_checked(join) == address or self._peers != [address]):
            raise ConfigError("`join` must be the address of another member, and excludes `peers`")
        if not (election_seconds > 0 and checkpoint_seconds > 0):
            raise ConfigError("election_seconds and checkpoint_seconds must be positive")
        self.address = address
        self._state = state
        self._path = Path(directory)
        self._join = join
        self._election_seconds = election_seconds
        self._tick_seconds = election_seconds / ELECTION_TICKS
        self._checkpoint_seconds = checkpoint_seconds
        environment = environment or Environment(
            GrpcNetwork(tls, listen and _checked(listen)), OsFileSystem(), Runtime()
        )
        self._network, self._files, self._runtime, self._segment_bytes = environment
        self._runner: asyncio.Task[None] | None = None
        self._stopping = asyncio.Event()
        self._error: Exception | None = None  # why the member has stopped by itself

    # Lifecycle

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def start(self) -> None:
        """Open the directory and the port. This does not wait for other members to start, or for a leader."""
        if id(self._state) in _used:
            raise ConfigError("a member has already applied commands to this state; create a new state and member")
        encode(self._state.dump())  # report an unusable state now, not at the first checkpoint
        async with AsyncExitStack() as cleanup:
            cleanup.push_async_callback(self._network.close)
            cleanup.callback(self._runtime.close)
            self._directory = directory = Directory(
                self._path, self.address, self._files, self._runtime.rng, self._segment_bytes
            )
            cleanup.callback(directory.log.close)
            self._outbox = Outbox(directory.identity.node_id, directory.session)
            self._machine = Machine(self._state, self._outbox, self._path / "state", self._files, self._runtime)
            if self._machine.applied_index < directory.log.first_index - 1:
                raise Corrupt(f"{self._path / 'state'} is missing or outdated: {directory.advice}")
            self._cluster = Cluster(
                directory, self._machine, self._network, self._peers, self._join, self._election_seconds
            )
            cleanup.push_async_callback(lambda: self._cluster.transport.stop())  # noqa: PLW0108
            if not directory.identity.cluster_id:
                # Until there is a cluster ID, the port only serves the reports that bootstrapping needs.
                self._cluster.transport = self._network.transport(
                    0, self._outbox.node_id, self.address, self._cluster.respond
                )
                await self._cluster.transport.start(lambda messages: None)
                await self._discover(may_bootstrap=False)
            else:
                await self._start_node()
            _used[id(self._state)] = self._state
            self._runner = asyncio.create_task(self._run(cleanup.pop_all()))

    async def stop(self) -> None:
        """Hand over the leadership, and close the port and the directory. The member stays a part of its cluster."""
        try:
            if self.is_leader and self._cluster.transport.connected():
                await self._cluster.node.transfer_leadership()
        finally:
            self._stopping.set()
        if self._runner is not None:
            await asyncio.shield(self._runner)

    async def wait_stopped(self) -> None:
        """Wait until the member has stopped. If it has stopped by itself, raise the cause, such as Removed."""
        if self._runner is not None:
            await asyncio.shield(self._runner)
        if self._error is not None:
            raise self._error

    async def _discover(self, may_bootstrap: bool) -> None:
        if await self._cluster.discover(self._runtime.rng.below(2**63 - 1) + 1, may_bootstrap):
            await self._cluster.transport.stop()
            await self._start_node()

    async def _start_node(self) -> None:
        cluster, directory, own = self._cluster, self._directory, self._directory.identity
        core = Config(node_id=own.node_id, election_ticks=ELECTION_TICKS)
        cluster.transport = self._network.transport(own.cluster_id, own.node_id, self.address, cluster.respond)
        cluster.node = Node(
            # The event loop is shared with the application, so an fsync must not block it.
            NodeConfig(
                core=core, tick_seconds=self._tick_seconds, sync="thread", thrift_seconds=0.005, catch_up_entries=0
            ),
            directory.log,
            self._machine,
            cluster.transport,
            proposals=self._outbox,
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
        tasks = [asyncio.create_task(work) for work in (self._stopping.wait(), self._maintain(), self._survey())]
        async with cleanup:
            try:
                for task in (await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))[0]:
                    task.result()
            except Exception as error:  # callers get it from `wait_stopped`, and as the cause of Stopped
                logger.error("%s stops: %s", self.address, error)
                self._error = error
            finally:
                self._stopping.set()
                for sequence in self._outbox.waiting:
                    self._outbox.resolve(sequence, self._stopped("; the outcome of the command is unknown"))
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
                if isinstance(self._error, LostEntries):
                    self._directory.identity.has_lost_entries = True
                    self._directory.save_identity()
                if self._cluster.is_running:
                    await self._cluster.node.stop()

    def _on_change(self, status: Status) -> None:
        self._cluster.link()
        self._outbox.resend()
        self._cluster.node.wake()

    async def _maintain(self) -> None:
        """Wait for a cluster. Then resend lost commands, propose checkpoints, and compact the log."""
        cluster, machine, now = self._cluster, self._machine, asyncio.get_running_loop().time
        bootstrap_at = now() + BOOTSTRAP_TICKS * self._tick_seconds
        while not cluster.is_running:
            await asyncio.sleep(self._tick_seconds)
            await self._discover(now() >= bootstrap_at)
        checkpoint_at, saved = now(), 0
        while True:
            try:
                async with asyncio.timeout(min(self._election_seconds, self._checkpoint_seconds)):
                    failure = await cluster.node.wait_failed()
            except TimeoutError:
                own = machine.sessions.get(self._outbox.node_id)
            else:
                raise failure
            if own is not None and own.number > self._outbox.session:
                raise LostEntries(f"{self._path} is an old copy of the directory: {self._directory.advice}")
            self._outbox.resend_overdue()
            interval = max(self._checkpoint_seconds, machine.dump_bytes / CHECKPOINT_BYTES_PER_SECOND)
            if (
                self.is_leader
                and machine.applied_index > machine.checkpoint_index
                and now() >= checkpoint_at + interval
            ):
                checkpoint_at = now()
                self._outbox.put(CHECKPOINT)
            cluster.node.wake()
            if machine.saved_index > saved:  # keep the entries since the previous checkpoint for members that lag
                previous, saved = saved, machine.saved_index
                with suppress(Stopped):  # `wait_failed` returns the cause
                    await cluster.node.compact(previous)

    async def _survey(self) -> None:
        cluster, own = await self._ready(), self._outbox.node_id
        while True:
            reports = await cluster.survey()
            cluster.link()
            if cluster.compare_digests(reports.values()):
                await cluster.node.transfer_leadership()  # the leader's state is the source of snapshots
            is_joining = self._join is not None and own not in cluster.node.status().configuration.voters
            if is_joining and own not in cluster.roster.removed.values():
                await cluster.request("add", self.address)
            await asyncio.sleep(self._election_seconds if self.leader and not is_joining else 2 * self._tick_seconds)

    # Public API

    @property
    def leader(self) -> str | None:
        """The address of the leader as far as this member knows, or None."""
        return self._cluster.leader if self._runner and not self._stopping.is_set() else None

    @property
    def is_leader(self) -> bool:
        return self.leader == self.address

    @property
    def members(self) -> list[str]:
        """The addresses of the members as far as this member knows, including those that are still being added."""
        return sorted(self._cluster.roster.members) if self._runner else []

    async def execute(
        self, command: Any, *, timeout: float | None = TIMEOUT, idempotency_key: str | None = None
    ) -> Any:
        """Apply `command` once on every member. Return the result of State.apply, or raise its exception."""
        self._check()
        call = self._outbox.add(encode(command), b"" if idempotency_key is None else str(idempotency_key).encode())
        timer = None
        try:
            if timeout is not None:
                timer = call.outcome.get_loop().call_later(timeout, self._outbox.resolve, call.sequence, None)
            if self._cluster.is_running:
                self._cluster.node.wake()
            outcome = await call.outcome
        finally:
            self._outbox.remove(call)
            if timer is not None:
                timer.cancel()
        if outcome is None:
            what = "the outcome of the command is unknown" if call.is_sent else "the command was not applied"
            raise self._deadline(what, call.is_sent)
        if isinstance(outcome, Exception):
            raise outcome
        if outcome.startswith(b"e"):
            raise decode_error(outcome)
        return decode(outcome)

    async def read(self, function: Callable[[S], T], *, timeout: float | None = TIMEOUT, stale: bool = False) -> T:
        """Return `function(state)`. The state includes every command that has completed anywhere before this call.

        With `stale`, the local state is read at once, even without a quorum.
        """
        self._check(needs_state=not stale)
        if not stale:
            try:
                async with asyncio.timeout(timeout):
                    await self._catch_up()
            except TimeoutError:
                raise self._deadline("the read was not confirmed", False) from None
        return function(self._state)

    async def add(self, address: str, *, timeout: float | None = 60.0) -> None:
        """Add the member that was started at `address`, and wait until it has caught up and votes."""
        await self._change("add", _checked(address), timeout)

    async def remove(self, address: str, *, timeout: float | None = TIMEOUT) -> None:
        """Remove a member, which need not be running."""
        await self._change("remove", _checked(address), timeout)

    @asynccontextmanager
    async def leadership(self) -> AsyncIterator[int]:
        """Wait until this member leads, and yield its term, which can serve as a fencing token.

        When the member stops leading, the body is cancelled, and the context raises NotLeader.
        """
        while True:
            if (await self._ready()).leader == self.address and self._leads(term := self._cluster.node.term):
                await self._catch_up()  # the body sees everything that earlier leaders have committed
                if self._leads(term):
                    break
            await asyncio.sleep(self._tick_seconds)

        async def watch() -> None:
            while self._leads(term):  # noqa: ASYNC110
                await asyncio.sleep(self._tick_seconds / 4)
            scope.reschedule(0)

        try:
            async with asyncio.timeout(None) as scope:
                watcher = asyncio.create_task(watch())
                try:
                    yield term
                finally:
                    watcher.cancel()
        except TimeoutError:
            if not scope.expired():
                raise
            raise NotLeader(f"{self.address} is no longer the leader of term {term}") from None

    def _leads(self, term: int) -> bool:
        status = self._cluster.node.status()
        return (status.role, status.term) == (Role.LEADER, term) and not self._stopping.is_set()

    async def _change(self, method: str, address: str, timeout: float | None) -> None:
        try:
            async with asyncio.timeout(timeout):
                node_id = 0
                for step in ("find", "remove") if method == "remove" else ("add",):
                    while not (found := await (await self._ready()).request(step, address, node_id)):  # noqa: ASYNC110
                        await asyncio.sleep(self._tick_seconds)
                    node_id = found
        except TimeoutError:
            raise self._deadline(f"{method}({address!r}) has not completed, and can be repeated", True) from None

    async def _catch_up(self) -> None:
        node = (await self._ready()).node
        await node.wait_applied(await node.read_index())
        self._check()

    async def _ready(self) -> Cluster:
        """Wait until the member has found its cluster."""
        while True:
            self._check(needs_state=False)
            if self._cluster.is_running:
                return self._cluster
            await asyncio.sleep(self._tick_seconds)

    def _check(self, needs_state: bool = True) -> None:
        if self._runner is None or self._stopping.is_set():
            raise self._stopped()
        if needs_state and self._machine.divergence:
            raise Diverged(self._machine.divergence)

    def _stopped(self, note: str = "") -> Stopped:
        error = Stopped(f"{self.address} is not running{f' ({self._error})' if self._error else ''}{note}")
        error.__cause__ = self._error
        return error

    def _deadline(self, what: str, outcome_unknown: bool) -> DeadlineExceeded:
        cluster = self._cluster
        if not cluster.is_running:
            situation = (
                f"no cluster was found at {self._join}"
                if self._join
                else "the cluster is not bootstrapped yet, which needs all peers"
            )
        elif self.address not in cluster.roster.members:
            situation = "this member has not been added yet, which needs `join` or `add`, and a leader that reaches it"
        else:
            situation = f"the leader is {self.leader}" if self.leader else "there is no leader"
        details = "".join([f"; {address} is unreachable: {why}" for address, why in cluster.unreachable.items()])
        error = DeadlineExceeded(f"timed out, and {what}: {situation}{details}")
        error.outcome_unknown = outcome_unknown
        return error


def _checked(address: str) -> str:
    found = _ADDRESS.fullmatch(address) if isinstance(address, str) else None
    if found is None or int(found[2]) > 65535:
        raise ConfigError(f"{address!r} is not an address of the form host:port")
    return address
