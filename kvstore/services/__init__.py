"""The gRPC services, one file each. A handler checks the request, calls the server and adds the header."""

from functools import partial
from typing import Any, final

from kvstore.auth.methods import METHODS
from kvstore.errors import NOT_APPLIED, NOT_SUPPORTED_FOR_LEARNER, Code, KvError
from kvstore.pb import history_pb2_grpc, peer_pb2_grpc, rpc_pb2_grpc, v3election_pb2_grpc, v3lock_pb2_grpc
from kvstore.pb.quota_pb2_grpc import add_QuotasServicer_to_server
from kvstore.rpc.server.interface import RpcServer
from kvstore.server.server import KvServer
from kvstore.services import health
from kvstore.services.auth import AuthService
from kvstore.services.cluster import ClusterService
from kvstore.services.election import ElectionService
from kvstore.services.history.service import HistoryService
from kvstore.services.keys import KeysService
from kvstore.services.kv import KvService
from kvstore.services.lease import LeaseService
from kvstore.services.lock import LockService
from kvstore.services.lock_queue import Waiters
from kvstore.services.maintenance import MaintenanceService
from kvstore.services.peers import PeersService
from kvstore.services.permissions import is_only_learner
from kvstore.services.quotas import QuotaService
from kvstore.services.range_stream import RangeStreamService
from kvstore.services.tasks.jobs import MemberJobs
from kvstore.services.tasks.service import TaskService
from kvstore.services.topics.dispatchers import Dispatchers
from kvstore.services.topics.gaps import GapService
from kvstore.services.topics.subscriptions import SubscriptionService
from kvstore.services.watch import WatchService
from kvstore.services.writes import Writes


@final
class Services:
    """The services that have background tasks, to start and stop them."""

    def __init__(
        self,
        kv: KvService,
        keys: KeysService,
        watch: WatchService,
        lease: LeaseService,
        tasks: TaskService,
        dispatchers: Dispatchers,
        jobs: MemberJobs,
        waiters: Waiters,
        writes: Writes,
    ) -> None:
        self._writes = writes
        self._waiters = waiters
        self._kv = kv
        self._keys = keys
        self._watch = watch
        self._lease = lease
        self._tasks = tasks
        self._dispatchers = dispatchers
        self._jobs = jobs

    def start(self) -> None:
        self._watch.start()
        self._lease.start()
        self._tasks.start()
        self._dispatchers.start()
        self._jobs.start()

    async def stop(self) -> None:
        """Call it after the front has stopped."""
        await self._waiters.stop()
        await self._jobs.stop()
        await self._watch.stop()
        await self._lease.stop()
        await self._dispatchers.stop()
        await self._tasks.stop()
        await self._keys.stop()
        await self._kv.stop()
        await self._writes.stop()


def register(rpc: RpcServer, server: KvServer) -> Services:
    """Add all services to a front that has not started yet."""
    rpc.refusal = partial(_refusal, server)
    rpc.is_leaderless = lambda: not server.has_leader
    rpc.declares = METHODS.__contains__
    rpc.guard = server.auth
    server.user_quotas.guard(rpc)
    writes = Writes(server)
    kv = KvService(server, writes)
    kv.register(rpc)
    keys = KeysService(server, writes)
    keys.register(rpc)
    RangeStreamService(server).register(rpc)
    watch = WatchService(server)
    watch.register(rpc)
    lease = LeaseService(server)
    lease.register(rpc)
    tasks = TaskService(server, writes)
    tasks.register(rpc)
    subscriptions = SubscriptionService(server, tasks)
    subscriptions.register(rpc)
    GapService(server, tasks).register(rpc)
    rpc.add_servicer(rpc_pb2_grpc.add_ClusterServicer_to_server, _make(ClusterService, server))
    rpc.add_servicer(rpc_pb2_grpc.add_MaintenanceServicer_to_server, _make(MaintenanceService, server))
    rpc.add_servicer(peer_pb2_grpc.add_PeersServicer_to_server, _make(PeersService, server))
    rpc.add_servicer(history_pb2_grpc.add_HistoryServicer_to_server, _make(HistoryService, server))
    rpc.add_servicer(rpc_pb2_grpc.add_AuthServicer_to_server, _make(AuthService, server))
    rpc.add_servicer(add_QuotasServicer_to_server, _make(QuotaService, server))
    waiters = Waiters()
    rpc.add_servicer(v3lock_pb2_grpc.add_LockServicer_to_server, _make(LockService, rpc.local, server.auth, waiters))
    rpc.add_servicer(
        v3election_pb2_grpc.add_ElectionServicer_to_server, _make(ElectionService, rpc.local, server.auth, waiters)
    )
    health.register(rpc)
    if server.config.enable_grpc_reflection:
        from kvstore.services import reflection

        reflection.register(rpc)
    return Services(kv, keys, watch, lease, tasks, subscriptions.dispatchers, MemberJobs(server), waiters, writes)


# What every member answers: questions about itself.
STATUS_METHODS = frozenset(("/etcdserverpb.Maintenance/Status", "/kvstore.v1.Peers/Features", "/kvstore.v1.Peers/List"))
# A learner also answers reads that may be stale. Range checks the request for that.
LEARNER_METHODS = STATUS_METHODS | {
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.Maintenance/Snapshot",
    "/kvstore.v1.Peers/Backup",
}
NOT_CAUGHT_UP = KvError(Code.UNAVAILABLE, NOT_APPLIED + "this member is new and has not caught up yet")


def _refusal(server: KvServer, method: str) -> KvError | None:
    if method not in LEARNER_METHODS and is_only_learner(server):
        return NOT_SUPPORTED_FOR_LEARNER
    return NOT_CAUGHT_UP if server.is_new and method not in STATUS_METHODS else None


def _make(servicer: Any, *arguments: object) -> Any:
    """Create a servicer. For type checkers its generated base is abstract; a missing method answers UNIMPLEMENTED."""
    return servicer(*arguments)
