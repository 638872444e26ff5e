"""A test member without Raft. It has a real store and applier, and serves every service on a real socket."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

from kvstore.auth.settings import AuthSettings
from kvstore.common import levels
from kvstore.errors import TIMEOUT_CONNECTION_LOST, KvError
from kvstore.member.services import register
from kvstore.operations.defragment import Defragmenter
from kvstore.operations.retention.history_pruning import HistoryPruner
from kvstore.operations.retention.jobs import SpaceJobs
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.queues.space.reserve import Reserve
from kvstore.queues.space.subscription_catch_up import SubscriptionCatchUp
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.queues.timers.timers import TaskClock
from kvstore.rpc import make_server
from kvstore.store.access import Auth
from kvstore.store.access.user_quotas import UserQuotas
from kvstore.store.access.waiting_room import make_waiting_room
from kvstore.store.clocks.clocks import Clocks
from kvstore.store.leases.leases import Leases
from kvstore.store.levels.gate import FeatureGate
from kvstore.store.membership.leader_calls import LeaderCalls
from kvstore.store.membership.versions import ClusterVersions
from kvstore.store.requests.headers import Headers
from kvstore.store.requests.proposal import Proposal
from kvstore.store.space.agreement import LimitAgreement
from kvstore.store.space.alarms import Alarms
from kvstore.store.space.quota import Quota
from kvstore.store.state.applier import AppliedResult, Applier, Result
from kvstore.store.state.cluster.members import MemberRecord
from kvstore.store.state.command import Op, encode_batch, encode_request
from kvstore.store.state.mvcc.events import RevisionEvents
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.mvcc.watch import WatchHub, WatchLimits
from raft.fitness.rule import Fitness
from raft.node import Node
from raft.runtime import Runtime
from tests.kvstore.store.state.support import Entry

AUTH = AuthSettings(bcrypt_cost=4)


class LocalCalls(LeaderCalls):
    """Leader calls for a single member: either this member is the leader, or there is no leader."""

    async def ask(self, member: int, method: str, request: bytes, timeout: float) -> bytes:
        raise TIMEOUT_CONNECTION_LOST.fresh()

    async def close(self) -> None:
        pass


class FakeNode(Node):
    """A fake Raft node. It subclasses Node because compiled code checks the type of a server's node."""

    def __init__(self, server: FakeServer) -> None:
        self._server = server
        self.on_fitness = []
        self._fitness = Fitness()

    @property
    def fitness(self) -> Fitness:
        return self._fitness

    def set_fitness(self, fitness: Fitness) -> None:
        self._fitness = fitness
        for listener in self.on_fitness:
            listener(fitness)

    def status(self) -> Any:
        return self._server.status()

    async def read_index(self) -> int:
        await self._server.linearizable()
        return self._server.store.applied_index

    async def wait_applied(self, index: int) -> None:
        await self._server.wait_applied(index)

    @property
    def term(self) -> int:
        return self._server.term


class FakeServer:
    """Stands in for KvServer and its Replica. It applies all waiting proposals as one entry in the loop's next turn."""

    member_id = 0xA1
    cluster_id = 0xC1
    raft_term = 5
    term = raft_term

    def __init__(
        self,
        path: Path,
        election_timeout: int = 1000,
        progress_seconds: float = 600.0,
        auth: AuthSettings = AUTH,
        auto_compaction_at_quota: bool = False,
        quota_backend_bytes: int = 0,
        max_delete_keys: int = 0,
    ) -> None:
        self.machine = SimpleNamespace()
        self.config: Any = SimpleNamespace(
            warning_unary_request_duration=3600,
            warning_apply_duration=3600,
            auth=auth,
            max_txn_ops=128,
            max_delete_keys=max_delete_keys,
            election_timeout=election_timeout,
            heartbeat_interval=election_timeout // 10,
            request_timeout=5.0,
            lease_checkpoint=False,
            backup_dir=None,
            backup_url="",
            auto_compaction_retention=0.0,
            data_dir=path,
            enable_grpc_reflection=False,
            quota_backend_bytes=quota_backend_bytes,
            auto_compaction_at_quota=auto_compaction_at_quota,
            max_request_bytes=1536 * 1024,
        )
        self.replica = self
        self.store = MvccStore.open(path)
        self.tasks = Tasks(self.store)
        self._applier = Applier(
            self.store,
            self.tasks,
            self.member_id,
            1,
            self,
            lease_sink=lambda changes: self.leases.changed(changes),  # noqa: PLW0108
            token_sink=lambda changes: self.auth.changed(changes),  # noqa: PLW0108
        )
        self.receipts = self._applier.receipts
        self.headers = Headers(self.cluster_id, self.member_id, self.raft_term)
        self.hub = WatchHub(self.store, WatchLimits(progress_seconds=progress_seconds), self.header)
        self.compactor = Compactor(self.store)
        self.leader_id = self.member_id
        self.read_error: KvError | None = None
        self.write_error: KvError | None = None
        self.barriers = 0
        self.leader_commit_index = 0  # `linearizable` waits until the store has applied it
        self.entries = 0
        self.moved_to: list[int] = []
        self.proposed: list[Proposal] = []
        self.clock = 1000.0  # used by leases only
        self.leader_calls = LocalCalls(self)
        self.leases = Leases(self, self.leader_calls)
        rows = self.store.engine.batch()
        rows.put(b"cversion", b"3.7.0")
        self.store.write(rows)
        self.url = "http://c:1"
        self.cluster = SimpleNamespace(
            origin=1,
            members=lambda: [
                MemberRecord(id=self.member_id, peer_urls=("http://p:1",), name="m1", client_urls=(self.url,))
            ],
        )
        self.peers: Any = SimpleNamespace(
            listed=self.cluster.members, table=list, known=list, name_of=str, is_connected=bool
        )
        self.versions = ClusterVersions(self, self.leader_calls, self.peers)
        self.published = asyncio.Event()
        self.published.set()
        self.floor: Any = SimpleNamespace(is_reached=True, problem="")
        self.features = FeatureGate(self, self.leader_calls, self.peers, self.floor, self.published)
        self.overview = SimpleNamespace(look=AsyncMock(return_value=[]))
        self.peers.is_learner = self.peers.is_new = False
        self.peers.voters = self.cluster.members
        self.clocks = Clocks(self, self.leader_calls, self.peers, lambda: int(self.clock * 1e9))
        self.alarms = Alarms(self)
        self.limits = LimitAgreement(self, self.leader_calls, self.peers, self.published)
        self.quota = Quota(self, self.alarms)
        self.defragmenter = Defragmenter(self, self.compactor)
        self.history = HistoryPruner(self, self.tasks, self.limits)
        self.reserve = Reserve(self, self.tasks, self.limits, self.quota)
        self.space = SpaceJobs(self, self.tasks, self.limits, self.quota, self.history)
        self.subscription_catch_up = SubscriptionCatchUp(self, self.tasks)
        self.leadership: Any = SimpleNamespace(move_to=self.move_leader, changes=0)
        self.membership = self.admission = self.corruption = self.backups = self.shipper = None
        self.eraser = self.snapshot_files = None
        self.leases.role_changed(True, self.raft_term)
        self.auth = Auth(self, auth)
        self.waiting_room = make_waiting_room(self, self.auth, Runtime())
        self.user_quotas = UserQuotas(self.store, self.auth, lambda: len(self.leases.lessor), self.now)
        self._waiting: list[Proposal] = []
        self._asked: dict[int, Proposal] = {}
        self._sequence = 0
        self._applied = asyncio.Event()
        self.node = FakeNode(self)
        self._applying: asyncio.Task[None] | None = None

    @property
    def has_leader(self) -> bool:
        return self.leader_id != 0

    @property
    def leads(self) -> bool:
        return self.leader_id == self.member_id

    def now(self) -> float:
        return self.clock

    def fail(self, error: BaseException) -> None:
        raise error

    def status(self) -> Any:
        index = self.store.applied_index
        return SimpleNamespace(commit=index, applied=index, term=self.raft_term)

    def header_message(self, revision: int) -> pb.ResponseHeader:
        return pb.ResponseHeader(
            cluster_id=self.cluster_id, member_id=self.member_id, revision=revision, raft_term=self.raft_term
        )

    def header(self, revision: int) -> bytes:
        return pb.PutResponse(header=self.header_message(revision)).SerializeToString()

    def propose(self, proposals: list[Proposal]) -> None:
        proposals = self.reserve.admit(proposals) if self.quota.may_refuse_producers() else proposals
        self.proposed += proposals
        for proposal in proposals:
            if self.write_error is not None:
                proposal.done(self.write_error)
            else:
                self._waiting.append(proposal)
        if self._waiting and (self._applying is None or self._applying.done()):
            self._applying = asyncio.create_task(self._apply())

    def wall_clock(self) -> int:
        return int(self.clock * 1e9)

    def log_time(self) -> int:
        return self.wall_clock()

    def agreed_time(self) -> int:
        return self.wall_clock()

    async def wait_applied(self, index: int) -> None:
        while self.store.applied_index < index:
            self._applied.clear()
            await self._applied.wait()

    async def propose_one(
        self, op: Op, raw: bytes, user: str = "", auth_revision: int = 0, request_id: str = "", *, tag: bytes = b""
    ) -> AppliedResult:
        future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        self.propose([Proposal(op, raw, future.set_result, user, auth_revision, request_id, tag=tag)])
        result = await asyncio.shield(future)
        if isinstance(result, KvError):
            raise result
        return result

    async def _apply(self) -> None:
        while self._waiting:
            batch = self._waiting
            self._waiting = []
            wrapped = []
            for proposal in batch:
                self._sequence += 1
                self._asked[self._sequence] = proposal
                wrapped.append(
                    encode_request(
                        proposal.op,
                        proposal.raw,
                        self.member_id,
                        1,
                        self._sequence,
                        proposal.user,
                        proposal.auth_revision,
                        proposal.request_id,
                        proposal.idempotency_tag,
                    )
                )
            self.entries += 1
            index = self.store.applied_index + 1
            await self._applier.apply([Entry(index, encode_batch(self.wall_clock() + index, wrapped), self.raft_term)])
            if self.compactor.pending:
                await self.compactor.run()

    def when_linearizable(self, done: Callable[[KvError | None], None], reads: int = 1) -> None:
        self.barriers += 1
        asyncio.get_running_loop().call_soon(done, self.read_error)

    async def linearizable(self) -> None:
        self.barriers += 1
        if self.read_error is not None:
            raise self.read_error
        await self.wait_applied(self.leader_commit_index)

    async def move_leader(self, to: int) -> None:
        self.moved_to.append(to)

    def members(self) -> None:
        self.versions.refresh()
        self.alarms.refresh()

    @property
    def watched(self) -> bool:
        return bool(self.hub.streams)

    def events(self, batch: list[RevisionEvents]) -> None:
        self.hub.notify(batch)

    def results(self, results: list[tuple[int, Result]]) -> None:
        for sequence, result in results:
            self._asked.pop(sequence).done(result)

    def applied(self, index: int, term: int) -> None:
        self.quota.applied()
        self._applied.set()


class RunningMember:
    """Runs a FakeServer with all services: `async with RunningMember(path) as member` gives `.server` and `.url`."""

    level = levels.NEWEST  # a test of an upgrade lowers it, and then calls `raise_level`

    def __init__(self, path: Path, implementation: str | None = None, **options: Any) -> None:
        self.server = FakeServer(path, **options)
        self.url = ""
        self._implementation = implementation

    async def __aenter__(self) -> RunningMember:
        self._rpc = make_server(implementation=self._implementation)
        self.local = self._rpc.local
        self._services = register(self._rpc, self.server)
        self._services.start()
        await self.server.leases.load()
        if self.server.store.feature_level < self.level:
            await self.server.propose_one(Op.FEATURE_LEVEL, FeatureLevel(level=self.level).SerializeToString())
            self.server.entries = 0
            self.server.proposed = []
        clock = TaskClock(self.server.replica, self.server.tasks, has_room=self.server.reserve.has_room)
        works = (self.server.leases.run_keep_alives(), self.server.leases.run_time(), clock.run())
        self._tasks = [asyncio.create_task(work) for work in works]
        [self.url] = await self._rpc.start(["http://127.0.0.1:0"])
        self.server.url = self.url
        return self

    async def raise_level(self) -> None:
        await self.server.propose_one(Op.FEATURE_LEVEL, FeatureLevel(level=levels.NEWEST).SerializeToString())

    async def __aexit__(self, *_: object) -> None:
        await self._rpc.stop(0)
        await self._services.stop()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self.server.leases.stop()
        await self.server.auth.stop()
        self.server.store.close()
