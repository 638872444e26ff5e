"""Member: one simulated member of the cluster, with its data directory and its successive processes.

Each process opens the data directory and runs the product's `ServingMember`. The log's files, the store's rows and the
transport between members are simulated, unless a test asks for the real ones.
"""

import asyncio
import contextlib
import shutil
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Final, NoReturn

from kvstore.auth.settings import AuthSettings
from kvstore.member.opening import OpenedServer
from kvstore.member.server import KvServer
from kvstore.member.serving import ServingMember
from kvstore.operations.recovery.bootstrap import check_backups
from kvstore.rpc import make_peer_channel, make_peer_server
from kvstore.rpc.server.local import LocalMethods
from kvstore.settings.config import ServerConfig
from kvstore.store.data.directory import LOCK_FILE, BootstrapError, OpenMember, first_members, open_member
from kvstore.store.state.mvcc.store import StoreOptions
from raft.errors import StorageError
from raft.runtime import Runtime
from raft.storage.segmented import SegmentedStorage
from raft.testing.disk import Fate, PowerCut, SimFileSystem
from raft.testing.loop import SECOND, Process
from raft.transport.grpc import GrpcTransport, PeerIdentity
from raft.types import Entry, Role
from tests.sim.member.clocks import WALL, wrong_offset
from tests.sim.member.engine import MemoryEngine, RowsOnDisk, frozen_rows_at
from tests.sim.member.environment import Environment
from tests.sim.member.link import Link
from tests.sim.member.network import RepairChannel, SimLeaderCalls, SimTransport

_LOG: Final = Path("log")


class _Exit(Exception):
    """Ends a process after a fatal error."""


def _expect_no_error(member: Member, how: str, error: BaseException | None) -> None:
    if error is not None:
        raise error


class Member:
    def __init__(
        self,
        env: Environment,
        number: int,
        joins: list[Member] | None = None,
        on_server: Callable[[Member, KvServer], None] = lambda member, server: None,
        on_end: Callable[[Member, str, BaseException | None], None] = _expect_no_error,
        *,
        has_real_disk: bool = False,
        has_real_transport: bool = False,
    ) -> None:
        """`joins` lists the members of the running cluster to join, or is None for an initial member.

        `on_server` is called with each server before it starts. `on_end` is called when a process exits by itself, with
        the reason: "died" (of an error), "stopped" or "power_gone".

        A real disk holds the log and RocksDB. The real transport runs over the simulated TCP. Neither has faults.
        """
        options = env.options
        self.env = env
        self._on_server = on_server
        self.on_end = on_end
        self._has_real_disk = has_real_disk
        self._has_real_transport = has_real_transport
        self.network = env.network
        self.name = f"m{number}"
        self.url = f"http://{self.name}:2380"
        self.address = f"{self.name}:2379"  # for clients
        self.boots = 0
        self.process: Process | None = None  # None while the member is down
        self.server: KvServer | None = None
        self.methods: LocalMethods | None = None  # calls the services without a connection
        self.link = Link(self.address)
        self.before_apply: Callable[[list[Entry]], Awaitable[object]] | None = None  # makes entries costly
        self.fail_next = False  # makes the next save fail
        self.cut_next = 0  # cuts the power after this many disk calls of the next save
        self.fsync_ns = 0  # added to the time of each fsync
        self.slow_until = self.wall_offset = 0
        self._has_true_wall = "skew" not in options.kinds
        walls = options.stream(f"{self.name} wall")
        if number == options.wrong_clock and walls.chance(0.7):
            self.wall_offset = wrong_offset(walls)
        self.rng = options.stream(self.name)
        self._files = SimFileSystem(options.stream(f"{self.name} files"))
        self._rows = RowsOnDisk()
        self._open: OpenMember | None = None
        self._stopping = asyncio.Event()
        self.config = self._make_config(joins)
        # A member that joins learns its id when it starts.
        self.id = next(one.id for one in first_members(self.config) if one.name == self.name) if joins is None else 0

    def _make_config(self, joins: list[Member] | None) -> ServerConfig:
        options = self.env.options
        names = [f"m{one}" for one in range(1, options.members + 1)]
        if joins is not None:
            names = [self.name, *[member.config.name for member in joins]]
        return ServerConfig(
            name=self.name,
            data_dir=self.env.path / self.name,
            listen_peer_urls=(self.url,),
            initial_advertise_peer_urls=(self.url,),
            listen_client_urls=(f"http://{self.address}",),
            advertise_client_urls=(f"http://{self.address}",),
            initial_cluster=tuple((name, (f"http://{name}:2380",)) for name in names),
            initial_cluster_given=True,
            initial_cluster_state="new" if joins is None else "existing",
            heartbeat_interval=options.heartbeat_ms,
            election_timeout=options.election_ms,
            # With a cluster key, the names of deleted users are part of the state.
            **{"max_learners": 2, "auth": AuthSettings(cluster_keys=(b"key",)), **options.settings},
        )

    # Process lifecycle

    def start(self, clock: int | None = None) -> None:
        """Start a new process on the same data. Its monotonic clock begins at `clock`, or else at a random time."""
        assert self.process is None
        env = self.env
        self.boots += 1
        if clock is None:
            clock = self.rng.below(1000 * SECOND)
        process = Process(env.loop, f"{self.name}.{self.boots}", clock)
        process.thread_delay = self._thread_delay
        if env.options.clock_error and not env.calm:
            process.set_rate(1 + env.options.clock_error * (2 * self.rng.random() - 1))
        self.process = process
        self._stopping = asyncio.Event()
        process.call_soon(process.spawn, self._live(process))

    async def _live(self, process: Process) -> None:
        def on_fatal(error: BaseException) -> NoReturn:
            raise _Exit from error

        try:
            while True:
                serving = ServingMember(self.config, await self._open_server(process), "native", on_fatal)
                self.methods = serving._rpc.local
                await serving.serve(self._stopping, lambda: self.note("ready"))
                await serving.close()
                self._open = None  # `close` has released it
                if not serving.is_corrupt or self._stopping.is_set():
                    break
                self.server = self.methods = None  # opening the directory again repairs it
        except _Exit as error:
            self._failed(process, error.__cause__)
        except (StorageError, PowerCut, BootstrapError) as error:
            self._failed(process, error)
        else:
            self.env.loop.root.call_soon(self._stopped, process)

    async def _open_data(self) -> OpenMember:
        options = self.env.options
        store_options = StoreOptions(
            slice_ns=options.slice_steps, clock=count().__next__, count_walked_min=2, large_bytes=options.large_bytes
        )
        open_log = None
        channels = make_peer_channel
        if not self._has_real_disk:
            store_options = replace(store_options, engine=self._open_rows, peek=self._peek_rows)
            open_log = self._open_log
            channels = partial(RepairChannel, self.network, self.process)
        data = await open_member(
            self.config, open_log, store_options, channel_factory=channels, before_bootstrap=check_backups
        )
        return replace(data, bootstraps_with_features=False) if options.starts_at_level_0 else data

    async def _open_server(self, process: Process) -> OpenedServer:
        def wall_clock() -> int:
            return WALL + (self.env.loop.now if self._has_true_wall else process.clock()) + self.wall_offset

        data = self._open = await self._open_data()
        self.id = data.identity.member_id
        identity = PeerIdentity(data.identity.cluster_id, self.id, data.identity.instance)
        runtime = Runtime(clock=process.clock, rng=self.rng)
        if self._has_real_transport:
            factories = {"server_factory": make_peer_server, "channel_factory": make_peer_channel}
            transport = GrpcTransport(identity, [self.url], runtime=runtime, **factories)
            leader_calls = None
        else:
            transport = SimTransport(self.network, process, identity)
            leader_calls = partial(SimLeaderCalls, network=self.network, transport=transport)
        self.server = KvServer(self.config, data, transport, runtime, wall_clock, make_leader_calls=leader_calls)
        self._on_server(self, self.server)
        return OpenedServer(self.server, data)

    def _failed(self, process: Process, error: BaseException) -> None:
        """Make the process exit after a fatal error. From this moment it sends nothing."""
        process.alive = False
        self.env.loop.at(self.env.loop.now, self._died, process, error, context=self.env.loop.root.context)

    def _died(self, process: Process, error: BaseException) -> None:
        if self.process is process:
            self.on_end(self, "died", error)

    def kill(self, power: bool) -> None:
        """Kill the process as kill -9 does. With `power`, simulate a power cut instead."""
        process = self.process
        assert process is not None
        process.kill()
        if power:
            self._files.power_cut(self.rng.choice([Fate.LOST, Fate.KEPT, Fate.TORN, Fate.TORN]))
        else:
            self._files.kill()
        self._rows.crash(self.rng)
        self._gone(power)

    def _move_to_copy(self) -> None:
        """Let the next process run on a copy of the data.

        Closing RocksDB flushes it, unlike a kill, and the tasks of a dead process may still hold its lock.
        """

        def copy(source: str, target: str) -> None:
            with contextlib.suppress(FileNotFoundError):  # RocksDB's threads delete obsolete files
                shutil.copy(source, target)

        old = self.config.data_dir
        self.config = replace(self.config, data_dir=old.with_suffix(f".{self.boots}"))
        if old.exists():
            shutil.copytree(old, self.config.data_dir, copy_function=copy)

    def _gone(self, power: bool) -> None:
        assert self.process is not None
        self.env.check_tasks_of(self.process)
        self.network.died(self.process, self.id, power)
        if not power:
            self.env.tcp.reset(self.process)
        if self._has_real_disk:
            self._move_to_copy()
        self.release()
        self._open = self.server = self.methods = self.process = self.before_apply = None
        self.fail_next = False
        self.cut_next = 0

    def release(self) -> None:
        """Close the real files, and unlock the data directory."""
        if self._open is not None:
            if self._has_real_disk:
                self._open.storage.close()
                self._open.store.close()
            with contextlib.suppress(OSError):
                self._open.release()
        else:  # if it was killed while opening the directory, the lock is never released, so remove its file
            (self.config.data_dir / LOCK_FILE).unlink(missing_ok=True)

    def stop(self) -> None:
        """Send SIGTERM."""
        self._stopping.set()

    def _stopped(self, process: Process) -> None:
        if self.process is process:
            process.kill()
            self._files.kill()
            self._gone(power=False)
            self.on_end(self, "stopped", None)

    # Simulated disk, store and timing

    def _open_log(self, path: Path) -> SegmentedStorage:
        options = self.env.options
        log = SegmentedStorage(
            _LOG, segment_bytes=options.segment_bytes, cache_bytes=options.cache_bytes, file_system=self._files
        )
        save = log.save
        process = self.process
        assert process is not None

        def timed_save(hard_state: Any, entries: list[Entry], must_sync: bool) -> None:
            if self.fail_next:
                self.fail_next = False
                self._files.failures[self._files.calls + 1 + self.rng.below(2)] = OSError(5, "injected")
            if self.cut_next:
                self._files.crash_at = self._files.calls + self.cut_next
                self.cut_next = 0
            try:
                save(hard_state, entries, must_sync)
            except PowerCut:
                process.alive = False  # the power cut happens inside this call, so nothing may be sent after it
                self.env.loop.at(self.env.loop.now, self._power_gone, process, context=self.env.loop.root.context)
                raise
            if must_sync and not self.env.loop.in_thread:
                process.be_busy(self._sync_time())
            if must_sync and self.fsync_ns:
                process.be_busy(self.fsync_ns)

        log.save = timed_save  # type: ignore[method-assign]
        return log

    def delay_apply(self, seconds: float) -> None:
        """Make the next apply take this much longer, as a costly entry does. The rest of the member goes on."""

        async def once(entries: list[Entry]) -> None:
            self.before_apply = None
            await asyncio.sleep(seconds)

        self.before_apply = once

    def rewrite(self, old: bytes, new: bytes) -> None:
        """Change the stored values behind the member's back, as a bug or bad memory would."""
        self._rows.rewrite(old, new)
        if self.server is not None:
            self.server.store.engine.rewrite(old, new)

    def _power_gone(self, process: Process) -> None:
        if self.process is process:
            self.on_end(self, "power_gone", None)

    def _open_rows(self, path: Path) -> Any:
        assert self.process is not None
        return MemoryEngine(path, self._rows.at(path), self.process)

    def _peek_rows(self, path: Path) -> Any:
        assert self.process is not None
        return MemoryEngine(path, frozen_rows_at(path), self.process)

    def _sync_time(self) -> int:
        mean = self.env.options.sync_delay
        if self.slow_until > self.env.loop.now:
            mean = max(20 * mean, self.env.options.election_timeout // 8)
        return self.rng.exponential(mean)

    def _thread_delay(self) -> int:
        return self._sync_time() + self.rng.exponential(self.env.options.thread_delay) // 8

    # State that the rest of the simulation reads

    def note(self, event: str, detail: str = "") -> None:
        term = "-"
        log = ""
        if self.server is not None and self.server.node._raw is not None:
            raw = self.server.node._raw
            store = self.server.store
            term = f"{raw.role.name[0]} t{raw.term}"
            log = f"{store.applied_index}/{raw.commit_index}/{raw.raft.log.last_index} r{store.current_revision}"
        self.env.note(event, detail, member=self.name, term=term, log=log)

    @property
    def serves(self) -> bool:
        return self.server is not None and self.env.tcp.is_listening(self.address) and not self._stopping.is_set()

    @property
    def is_published(self) -> bool:
        return self.serves and self.server.replica.published.is_set()

    @property
    def leads(self) -> bool:
        return self.server is not None and self.server.node._raw is not None and self.role is Role.LEADER

    @property
    def term(self) -> int:
        assert self.server is not None
        assert self.server.node._raw is not None
        return self.server.node._raw.term

    @property
    def role(self) -> Role:
        assert self.server is not None
        assert self.server.node._raw is not None
        return self.server.node._raw.role

    def spawn(self, coroutine: Any) -> asyncio.Task[Any]:
        assert self.process is not None
        return self.process.spawn(coroutine)
