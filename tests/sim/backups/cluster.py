"""A cluster of real members with one client, and the model's record of what that client has written."""

import asyncio
import math
import shutil
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple, final

from kvstore.backup.complete.lineage import Lineage
from kvstore.errors import KvError
from kvstore.mvcc.store import MvccStore, StoreOptions
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.server.data.directory import BootstrapError, OpenMember, open_member
from kvstore.server.recovery.bootstrap import check_backups
from kvstore.server.server import KvServer
from kvstore.settings.config import ServerConfig
from kvstore.state.cluster.members import ClusterTable
from kvstore.state.command import Op
from raft.runtime import Runtime
from raft.testing.loop import MILLISECOND, SECOND, Process
from raft.transport.grpc import PeerIdentity
from tests.sim.member.clocks import WALL
from tests.sim.member.environment import Environment
from tests.sim.member.network import Network, SimLeaderCalls, SimTransport

URL: Final = "s3://bucket"
RETENTION: Final = 60.0  # seconds


class Write(NamedTuple):
    """An acknowledged put. Each put has a key of its own, and times are virtual seconds."""

    key: bytes
    revision: int
    index: int  # the log index of the put, or a slightly later one
    acknowledged: float


@dataclass
class State:
    """The state that a restore produced, or that a cluster started with."""

    keys: dict[bytes, int] = field(default_factory=dict)  # key: revision
    revision: int = 1
    timeline: str = ""  # the timeline that the state was restored from
    given_up: set[bytes] = field(default_factory=set)  # writes that an earlier restore dropped on purpose

    @classmethod
    def of(cls, store: MvccStore) -> "State":
        rows = store.engine.scan(b"l", b"m").rows(1 << 20)
        keys = {kv.key: kv.mod_revision for _, row in rows if (kv := KeyValue.FromString(row)).value == kv.key}
        return cls(keys, store.current_revision, Lineage.decode(ClusterTable(store).lineage()).parent)


@final
class Cluster:
    def __init__(self, env: Environment, name: str, size: int, **settings: object) -> None:
        self.env = env
        self.name = name
        self.rng = env.options.stream(name)
        self.network = Network(env.options, env.loop, env.injected)
        self.members = [Member(self, f"m{number}", size, settings) for number in range(1, size + 1)]
        self.client = Process(env.loop, name)
        self.created = self.now
        self.lost = math.inf  # the time at which the cluster was lost
        self.origin: State | None = None  # known once the members have formed a cluster
        self.is_restored = False
        self.timeline = ""
        self.sent: dict[bytes, float] = {}  # key: when its put was sent, whatever the outcome
        self.writes: list[Write] = []
        # The fields below are maintained by checks.py.
        self.owed = 0  # how many of the writes a restore must bring back
        self.owed_because = ""
        self.troubled_until = self.now  # until this time, shipping is not required, because of faults
        self.vanished = -math.inf  # when a file of the cluster's timeline last vanished
        self.has_unnoticed_loss = False  # a file has vanished, and the next audit is not due yet
        self.whole = (math.inf, 0.0)  # the time range (from, to) in which every write was shipped

    @property
    def now(self) -> float:
        return self.env.loop.now / SECOND

    def keeps(self, moment: float) -> bool:
        """Return whether a restore to this point in time is guaranteed to work."""
        return max(self.whole[0], min(self.lost, self.now) - RETENTION) <= moment <= self.whole[1]

    def serving(self) -> "list[Member]":
        return [one for one in self.members if one.server and one.server.published.is_set() and not one.process.paused]

    def leader(self) -> "Member | None":
        return next((one for one in self.serving() if one.server.leads), None)

    async def write(self) -> None:
        while not self.env.calm:
            await asyncio.sleep(self.rng.log_uniform(3, 20) if self.rng.chance(0.01) else self.rng.log_uniform(0.01, 2))
            if serving := self.serving():
                key = f"{self.name}/{len(self.sent)}".encode()
                self.sent[key] = self.now
                member = self.rng.choice(serving)
                await asyncio.wait([member.process.spawn(self._put(member.server, key))], timeout=3)

    async def _put(self, server: KvServer, key: bytes) -> None:
        with suppress(KvError):
            result = await server.propose_one(Op.PUT, PutRequest(key=key, value=key).SerializeToString())
            self.writes.append(Write(key, result.revision, server.store.applied_index, self.now))

    def lose(self) -> None:
        self.lost = self.now
        self.client.kill()
        for member in self.members:
            member.kill()


@final
class Member:
    def __init__(self, cluster: Cluster, name: str, size: int, settings: dict[str, object]) -> None:
        self.cluster = cluster
        self.name = f"{cluster.name}.{name}"
        self.folder = cluster.env.path / self.name
        self.process = Process(cluster.env.loop, self.name)
        self.process.kill()
        self.server: KvServer | None = None
        self.origin: State | None = None
        self.job = ""  # the member's current or most recent backup job
        self._opened: OpenMember | None = None
        self._lives = 0
        self.config = ServerConfig(
            name=name,
            data_dir=self.folder / "0",
            listen_peer_urls=(f"http://{name}:2380",),
            initial_advertise_peer_urls=(f"http://{name}:2380",),
            initial_cluster=tuple((f"m{one}", (f"http://m{one}:2380",)) for one in range(1, size + 1)),
            initial_cluster_given=True,
            heartbeat_interval=200,
            log_segment_bytes=4096,
            backup_url=URL,
            backup_dir=self.folder / "backups",
            backup_log_retention=RETENTION,
            **settings,
        )

    def start(self) -> None:
        if not self.process.alive and self.cluster.lost == math.inf:
            self.process = Process(self.cluster.env.loop, self.name)
            self.process.thread_delay = lambda: 2 * MILLISECOND
            self.process.spawn(self._live())

    async def _live(self) -> None:
        cluster, env, process = self.cluster, self.cluster.env, self.process
        try:
            options = StoreOptions(clock=lambda: 0)
            self._opened = opened = await open_member(self.config, None, options, before_bootstrap=check_backups)
        except BootstrapError as error:
            env.note("log", str(error), member=self.name)
            env.marks["bootstrap_refused"] += 1
            self.restart(5)
            return
        self.origin = self.origin or State.of(opened.store)
        own = opened.identity
        transport = SimTransport(cluster.network, process, PeerIdentity(own.cluster_id, own.member_id, own.instance))
        server = KvServer(
            self.config,
            opened,
            transport,
            Runtime(clock=process.clock, rng=cluster.rng),
            lambda: WALL + env.loop.now,
            make_leader_calls=lambda server: SimLeaderCalls(server, cluster.network, transport),
        )
        server.store.on_swap.append(self._skipped_entries)
        await server.start()
        self.server = server
        error = await server.wait_failed()
        # Members that restore independently at bootstrap may get different states, and must then refuse each other. An
        # exit for that reason is not a violation.
        if self.config.backup_on_bootstrap != "restore" or "refuses us" not in str(error):
            env.complain(f"{self.name} has exited: {error!r}")
        self.restart(5)

    def _skipped_entries(self) -> None:
        """Record a gap in the shipped log: a member that installed a snapshot cannot ship the entries before it."""
        self.cluster.env.marks["snapshot_installed"] += 1
        self.cluster.whole = (math.inf, 0.0)

    async def stop(self, seconds: float) -> None:
        """Stop the member gracefully, as SIGTERM does, and restart it after `seconds`."""
        server, self.server = self.server, None
        await server.hand_over()
        await server.stop()
        self.restart(seconds)

    def restart(self, seconds: float) -> None:
        loop = self.cluster.env.loop
        self.kill()
        loop.call_later(seconds, self.start, context=loop.root.context)

    def kill(self) -> None:
        """Kill the process. It restarts on a copy of its data, because closing the store flushes it, unlike a kill."""
        if not self.process.alive:
            return
        self.process.kill()
        self._lives += 1
        old, self.config = self.config.data_dir, replace(self.config, data_dir=self.folder / str(self._lives))
        if self.cluster.lost == math.inf and old.exists():
            shutil.copytree(old, self.config.data_dir, copy_function=_copy_if_present)
        if opened := self._opened:
            self.cluster.network.died(self.process, opened.identity.member_id, power=False)
            opened.storage.close()
            opened.store.close()
            opened.release()
        self.server = self._opened = None


def _copy_if_present(source: str, target: str) -> None:
    with suppress(FileNotFoundError):  # RocksDB's threads delete obsolete files
        shutil.copy(source, target)
