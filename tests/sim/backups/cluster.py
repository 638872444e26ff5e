"""A cluster of real members with one client, and the model's record of what that client has written."""

import asyncio
import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, NamedTuple, final

from kvstore.errors import KvError
from kvstore.member.server import KvServer
from kvstore.operations.backup.complete.lineage import Lineage
from kvstore.pb.command_pb2 import MemberChange
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import Member as MemberMessage
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.store.data.directory import BootstrapError
from kvstore.store.state.cluster.members import ClusterTable
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc.store import MvccStore
from raft.testing.loop import SECOND, Process
from tests.sim.backups.store import FOLDER, Store
from tests.sim.member import member as simulated
from tests.sim.member.environment import Environment
from tests.sim.member.network import Network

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
    is_warned: bool = False  # the restore has warned that it may lack writes
    given_up: set[bytes] = field(default_factory=set)  # writes that an earlier restore dropped on purpose

    @classmethod
    def of(cls, store: MvccStore) -> State:
        rows = store.engine.scan(b"l", b"m").rows(1 << 20)
        keys = {kv.key: kv.mod_revision for _, row in rows if (kv := KeyValue.FromString(row)).value == kv.key}
        return cls(keys, store.current_revision, Lineage.decode(ClusterTable(store).lineage()).parent)


@final
class Cluster:
    def __init__(self, env: Environment, store: Store, name: str, **settings: object) -> None:
        self.env = env
        self.store = store
        self.name = name
        self.settings = settings
        self.rng = env.options.stream(name)
        self.network = Network(env.options, env.loop, env.injected)
        self.members = [Member(self, number) for number in range(1, env.options.members + 1)]
        self.client = Process(env.loop, name)
        self.created = self.now
        self.lost = math.inf  # the time at which the cluster was lost
        self.origin: State | None = None  # known once the members have formed a cluster
        self.started = math.inf  # when they did
        self.is_restored = False
        self.is_changing = False  # a member is being replaced
        self.idle_until = 0.0  # the client writes nothing until this time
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
        self.seen_running: list[float] = []  # the times at which the destination had to show that the cluster ran
        self.corrupt_found = set[str]()  # those of its files that the last verification has marked

    @property
    def now(self) -> float:
        return self.env.loop.now / SECOND

    def keeps(self, moment: float) -> bool:
        """Return whether a restore to this point in time is guaranteed to work."""
        return max(self.whole[0], min(self.lost, self.now) - RETENTION) <= moment <= self.whole[1]

    def serving(self) -> list[Member]:
        return [one for one in self.members if one.is_published and not one.process.paused]

    def leader(self) -> Member | None:
        return next((one for one in self.serving() if one.server.replica.leads), None)

    async def write(self) -> None:
        while not self.env.calm:
            await asyncio.sleep(self.rng.log_uniform(3, 20) if self.rng.chance(0.01) else self.rng.log_uniform(0.01, 2))
            if (serving := self.serving()) and self.now >= self.idle_until:
                key = f"{self.name}/{len(self.sent)}".encode()
                self.sent[key] = self.now
                member = self.rng.choice(serving)
                await asyncio.wait([member.process.spawn(self._put(member.server, key))], timeout=3)

    async def _put(self, server: KvServer, key: bytes) -> None:
        with suppress(KvError):
            result = await server.replica.propose_one(Op.PUT, PutRequest(key=key, value=key).SerializeToString())
            self.writes.append(Write(key, result.revision, server.store.applied_index, self.now))

    async def replace_member(self) -> None:
        """Add a learner, promote it, and remove another member, which may be the leader."""
        self.is_changing = True
        old = self.rng.choice(present := [one for one in self.members if not one.is_removed])
        new = Member(self, len(self.members) + 1, present)
        await self._change(MemberChange.ADD, new, lambda row: row is not None)
        self.members.append(new)
        # The share may be missing from the start, which only the cluster's history can tell the new member.
        if self.store.share and self.timeline and self.rng.chance(0.5):
            new.unmount(self.rng.log_uniform(10, 40))
        new.start()
        await self._change(MemberChange.PROMOTE, new, lambda row: not row.is_learner)
        old.is_leaving = True
        await self._change(MemberChange.REMOVE, old, lambda row: row is None)
        old.is_removed = True
        old.crash()
        self.is_changing = False
        self.env.marks["member_replaced"] += 1

    async def _change(self, op: int, member: Member, is_done: Callable[[Any], bool]) -> None:
        async def ask(server: KvServer, message: MemberMessage) -> None:
            with suppress(KvError):
                await server.membership.change(MemberChange(op=op, member=message))

        urls = member.config.listen_peer_urls
        while True:
            await asyncio.sleep(1)
            if (leader := self.leader()) is None:
                continue
            rows = leader.server.replica.cluster.members()
            row = next((one for one in rows if one.peer_urls == urls), None)
            if (row is not None or op != MemberChange.PROMOTE) and is_done(row):
                return
            message = MemberMessage(ID=row.id) if row else MemberMessage(peerURLs=urls, isLearner=True)
            await asyncio.wait([leader.process.spawn(ask(leader.server, message))], timeout=10)

    def lose(self) -> None:
        self.lost = self.now
        self.client.kill()
        for member in self.members:
            member.crash()


@final
class Member(simulated.Member):
    """All clusters have the same peer URLs and member IDs, as after a real disaster, so each has its own network."""

    def __init__(self, cluster: Cluster, number: int, joins: list[Member] | None = None) -> None:
        super().__init__(cluster.env, number, joins, Member._observe, Member._ended, has_real_disk=True)
        self.cluster = cluster
        self.network = cluster.network
        self.rng = cluster.rng
        self.name = f"{cluster.name}.{self.name}"
        self.address = f"{self.name}:2379"
        self.folder = cluster.env.path / self.name
        self.origin: State | None = None
        self.job = ""  # the member's current or most recent backup job
        self._down_seconds = 0.0  # after a graceful stop
        self.is_leaving = self.is_removed = False
        self.is_mounted = True
        # When each of the last reported lags began, or infinity for a short one. They span the time to note a lag.
        self.lag_starts = deque([math.inf], maxlen=5)
        self._mount = self.folder / "mount"
        if (share := cluster.store.share) and not self._mount.is_symlink():
            (share / FOLDER).mkdir(parents=True, exist_ok=True)
            self.folder.mkdir(exist_ok=True)
            self._mount.symlink_to(share)
        self.config = replace(
            self.config,
            data_dir=self.folder / "data",
            listen_client_urls=(f"http://{self.address}",),
            advertise_client_urls=(f"http://{self.address}",),
            log_segment_bytes=4096,
            backup_url=cluster.store.url_through(self._mount),
            backup_dir=self.folder / "backups",
            backup_log_retention=RETENTION,
            **cluster.settings,
        )

    def unmount(self, seconds: float) -> None:
        """Leave the empty mount point in place of the share for a while."""

        def mount(target: Path) -> None:
            self._mount.unlink()
            self._mount.symlink_to(target)
            self.is_mounted = target == self.cluster.store.share

        env = self.cluster.env
        env.note("unmounted", f"for {seconds:.1f} s", member=self.name)
        env.injected["unmounted"] += 1
        (self.folder / "mount point").mkdir(exist_ok=True)
        mount(self.folder / "mount point")
        env.loop.call_later(seconds, mount, self.cluster.store.share, context=env.loop.root.context)

    def start_after(self, seconds: float) -> None:
        def start() -> None:
            if self.process is None and not self.is_removed and self.cluster.lost == math.inf:
                self.start()

        self.env.loop.call_later(seconds, start, context=self.env.loop.root.context)

    def stop_for(self, seconds: float) -> None:
        self._down_seconds = seconds
        self.stop()

    def kill(self, power: bool) -> None:
        if self.serves and not self.server.shipper.lag_seconds:  # the lag may have ended since the checker's last poll
            self.lag_starts.append(math.inf)
        super().kill(power)

    def crash(self) -> None:
        if self.process is not None:
            self.kill(power=False)

    def _ended(self, how: str, error: BaseException | None) -> None:
        # Members that restore independently at bootstrap may get different states, and must then refuse each other.
        is_refused = self.config.backup_on_bootstrap == "restore" and "refuses us" in str(error)
        if isinstance(error, BootstrapError):
            self.note("log", str(error))
            self.env.marks["bootstrap_refused"] += 1
        elif error and not self.is_leaving and not is_refused:
            self.env.complain(f"{self.name} has exited: {error!r}")
        self.crash()
        self.start_after(5 if error else self._down_seconds)

    def _observe(self, server: KvServer) -> None:
        self.origin = self.origin or State.of(server.store)
        server.store.on_swap.append(self._skipped_entries)

    def _skipped_entries(self) -> None:
        """Record a gap in the shipped log: a member that installed a snapshot cannot ship the entries before it."""
        self.cluster.env.marks["snapshot_installed"] += 1
        self.cluster.whole = (math.inf, 0.0)
