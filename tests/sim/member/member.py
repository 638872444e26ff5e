"""Member: one simulated member of the cluster, with its data directory and its successive processes.

Each process does what member/app.py does: it opens the data directory, creates KvServer and the services, and starts
them. The log files, the store's rows, and the peer and client transports are simulated. The process exits when
`wait_failed` returns.
"""

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, final
from unittest.mock import patch

from kvstore.mvcc.store import StoreOptions
from kvstore.server.data.directory import LOCK_FILE, BootstrapError, OpenMember, first_members, open_member
from kvstore.server.server import KvServer, _watch_limits
from kvstore.services import Services, register
from kvstore.settings.config import ServerConfig
from raft.errors import StorageError
from raft.runtime import Runtime
from raft.storage.segmented import SegmentedStorage
from raft.testing.disk import Fate, PowerCut, SimFileSystem
from raft.testing.loop import SECOND, Process
from raft.transport.grpc import PeerIdentity
from raft.types import Entry, Role
from tests.sim.member.clocks import WALL, wrong_offset
from tests.sim.member.engine import MemoryEngine, RowsOnDisk, frozen_rows_at
from tests.sim.member.environment import Environment
from tests.sim.member.front import Link, SimRpc
from tests.sim.member.network import SimLeaderCalls, SimTransport

_LOG: Final = Path("log")
SMALL: Final = {
    "response_bytes_max": 300,
    "stream_bytes_max": 600,
    "stream_bytes_resume": 200,
    "deliveries_max": 3,
    "recent_bytes_max": 500,
    "recent_events_max": 5,
    "catch_up_bytes": 300,
    "catch_up_revisions": 4,
}  # limits of the watch hub, small enough to be reached


@final
class Member:
    def __init__(
        self,
        env: Environment,
        number: int,
        joins: "list[Member] | None",
        on_server: "Callable[[Member, KvServer], None]",
        on_end: "Callable[[Member, str, BaseException | None], None]",
    ) -> None:
        """`joins` lists the members of the running cluster to join, or is None for an initial member.

        `on_server` is called with each server before it starts. `on_end` is called when a process exits by itself, with
        the reason: "died" (of an error), "stopped" or "power_gone".
        """
        options = env.options
        self.env = env
        self._on_server = on_server
        self._on_end = on_end
        self.name = f"m{number}"
        self.url = f"http://{self.name}:2380"
        self.address = f"{self.name}:2379"  # for clients
        self.boots = 0
        self.process: Process | None = None  # None while the member is down
        self.server: KvServer | None = None
        self.link: Link | None = None
        self.serves = False
        self.fail_next = False  # makes the next save fail
        self.cut_next = 0  # cuts the power after this many disk calls of the next save
        self.fsync_ns = 0  # added to the time of each fsync
        self.slow_until = self.wall_offset = 0
        self._has_true_wall = options.wrong_clock or options.is_time_steady
        walls = options.stream(f"{self.name} wall")
        if number == options.wrong_clock and walls.chance(0.7):
            self.wall_offset = wrong_offset(walls)
        self.rng = options.stream(self.name)
        self._path = env.path / self.name
        self._files = SimFileSystem(options.stream(f"{self.name} files"))
        self._rows = RowsOnDisk()
        self._open: OpenMember | None = None
        self._services: Services | None = None
        names = [f"m{one}" for one in range(1, options.members + 1)]
        if joins is not None:
            names = [self.name, *[member.name for member in joins]]
        self.config = ServerConfig(
            name=self.name,
            data_dir=self._path,
            listen_peer_urls=(self.url,),
            initial_advertise_peer_urls=(self.url,),
            advertise_client_urls=(f"http://{self.address}",),
            initial_cluster=tuple((name, (f"http://{name}:2380",)) for name in names),
            initial_cluster_given=True,
            initial_cluster_state="new" if joins is None else "existing",
            max_learners=2,
            vote_after=options.vote_after,
            replace_after=options.replace_after,
            learner_forwards=options.voters > 0,
            heartbeat_interval=options.heartbeat_ms,
            election_timeout=options.election_ms,
            pre_vote=options.pre_vote,
            snapshot_count=options.snapshot_count,
            snapshot_catchup_entries=options.catchup_entries,
            snapshot_catchup_bytes=options.catchup_bytes,
            sync=options.sync,
            watch_progress_notify_interval=options.progress_seconds,
        )
        # A member that joins learns its id when it starts.
        self.id = next(one.id for one in first_members(self.config) if one.name == self.name) if joins is None else 0

    # Process lifecycle

    def start(self) -> None:
        """Start a new process on the same data directory."""
        assert self.process is None
        env = self.env
        self.boots += 1
        process = Process(env.loop, f"{self.name}.{self.boots}", self.rng.below(1000 * SECOND))
        process.thread_delay = self._thread_delay
        if env.options.clock_error and not env.calm:
            process.set_rate(1 + env.options.clock_error * (2 * self.rng.random() - 1))
        self.process = process
        self.link = Link(env, process)
        process.call_soon(process.spawn, self._live(process))

    async def _live(self, process: Process) -> None:
        env = self.env
        try:
            self._open = await open_member(
                self.config,
                self._open_log,
                StoreOptions(
                    slice_ns=env.options.slice_steps,
                    clock=self._slice_clock(),
                    engine=self._open_rows,
                    peek=self._peek_rows,
                    count_walked_min=2,
                    large_bytes=env.options.large_bytes,
                ),
                lambda: self.rng.below(2**62) | 1,
            )
            # Some seeds start at feature level 0, as a cluster of an older release does.
            if env.options.stream("older release").chance(0.3):
                self._open = replace(self._open, bootstraps_with_features=False)
            identity = self._open.identity
            self.id = identity.member_id
            transport = SimTransport(
                env.network, process, PeerIdentity(identity.cluster_id, identity.member_id, identity.instance)
            )
            limits = _watch_limits(self.config)
            if env.options.small_watches:
                limits = replace(limits, **SMALL)
            # The parts of the watch hub keep the limits with which they are created.
            with patch("kvstore.server.server._watch_limits", lambda _: limits):
                server = KvServer(
                    self.config,
                    self._open,
                    transport,  # type: ignore[arg-type]
                    Runtime(clock=process.clock, rng=self.rng),
                    lambda: WALL + (env.loop.now if self._has_true_wall else process.clock()) + self.wall_offset,
                    make_leader_calls=lambda server: SimLeaderCalls(server, env.network, transport),
                )
            self.server = server
            self._on_server(self, server)
            rpc = SimRpc(env)
            self._services = register(rpc, server)
            self._services.start()
            process.spawn(self._watch_failure(process, server))
            await server.start()
            assert self.link is not None
            self.link.rpc = rpc
            rpc.listen(self.address)
            self.serves = True
            self.note("serves", f"applied {server.store.applied_index}")
        except (StorageError, PowerCut) as error:
            self._failed(process, error)
        except BootstrapError as error:
            self._failed(process, error)

    async def _watch_failure(self, process: Process, server: KvServer) -> None:
        self._failed(process, await server.wait_failed())

    def _failed(self, process: Process, error: BaseException) -> None:
        """Make the process exit after a fatal error. From this moment it sends nothing."""
        process.alive = False
        self.env.loop.at(self.env.loop.now, self._died, process, error, context=self.env.loop.root.context)

    def _died(self, process: Process, error: BaseException) -> None:
        if self.process is process:
            self._on_end(self, "died", error)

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

    def _gone(self, power: bool) -> None:
        assert self.link is not None
        assert self.process is not None
        self.env.network.died(self.process, self.id, power)
        self.link.died()
        if not power:
            self.env.tcp.reset(self.process)
        if self._open is not None:
            with contextlib.suppress(OSError):
                self._open.release()
        else:  # killed while opening the data directory; the lock is never released, so remove its file
            (self._path / LOCK_FILE).unlink(missing_ok=True)
        self._open = self.server = self.process = self._services = None
        self.serves = False
        self.fail_next = False
        self.cut_next = 0

    async def stop(self) -> None:
        """Stop as kvstore/member/app.py does after a SIGTERM. Runs as a task of the process."""
        server = self.server
        opened = self._open
        services = self._services
        process = self.process
        assert server is not None
        assert opened is not None
        assert services is not None
        assert self.link is not None
        await server.hand_over()
        self.serves = False
        rpc = self.link.rpc
        self.link.rpc = None
        for stream in list(self.link.streams):
            stream.close()
        if rpc is not None:  # None after an earlier SIGTERM
            await rpc.stop(grace=1)
        await services.stop()
        await server.stop()
        opened.store.close()
        if self.process is process:
            self.env.loop.at(self.env.loop.now, self._stopped, process, context=self.env.loop.root.context)

    def _stopped(self, process: Process) -> None:
        if self.process is process:
            process.kill()
            self._files.kill()
            self._gone(power=False)
            self._on_end(self, "stopped", None)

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
        assert self.server is not None
        machine: Any = self.server.node._state_machine
        apply = machine.apply  # includes the world's observer

        async def delayed(entries: list[Entry]) -> None:
            machine.apply = apply
            await asyncio.sleep(seconds)
            await apply(entries)

        machine.apply = delayed

    def _power_gone(self, process: Process) -> None:
        if self.process is process:
            self._on_end(self, "power_gone", None)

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

    def _slice_clock(self) -> Any:
        steps = 0

        def clock() -> int:
            nonlocal steps
            steps += 1
            return steps

        return clock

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

    def spawn(self, coroutine: Any) -> "asyncio.Task[Any]":
        assert self.process is not None
        return self.process.spawn(coroutine)
