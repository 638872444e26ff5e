"""Creates the gRPC services of a member, and adds them to its RPC server."""

from collections.abc import Callable
from functools import partial
from typing import Any, final

from kvstore.auth.methods import METHODS
from kvstore.common.rpcs import Trait, with_trait
from kvstore.errors import NOT_APPLIED, NOT_SUPPORTED_FOR_LEARNER, Code, KvError
from kvstore.member.server import KvServer
from kvstore.operations.audit.auditor import Auditor
from kvstore.operations.load.request_log import RequestLog
from kvstore.operations.load.top import Top
from kvstore.operations.scheduled_jobs.worker import MemberJobs
from kvstore.operations.services.history import HistoryService
from kvstore.operations.services.maintenance import MaintenanceService
from kvstore.operations.services.peers import PeersService
from kvstore.pb import history_pb2_grpc, peer_pb2_grpc, rpc_pb2_grpc, v3election_pb2_grpc, v3lock_pb2_grpc
from kvstore.pb.quota_pb2_grpc import add_QuotasServicer_to_server
from kvstore.queues.services.tasks.service import TaskService
from kvstore.queues.services.topics.dispatchers import Dispatchers
from kvstore.queues.services.topics.subscriptions import SubscriptionService
from kvstore.rpc.server.interface import RpcServer
from kvstore.store.background import Background
from kvstore.store.services import health
from kvstore.store.services.auth import AuthService
from kvstore.store.services.cluster import ClusterService
from kvstore.store.services.diversion import FitnessDiversion
from kvstore.store.services.election import ElectionService
from kvstore.store.services.keys import KeysService
from kvstore.store.services.kv import KvService
from kvstore.store.services.lease import LeaseService
from kvstore.store.services.lock import LockService
from kvstore.store.services.lock_queue import Waiters
from kvstore.store.services.permissions import is_only_learner
from kvstore.store.services.put_many import PutManyService
from kvstore.store.services.quotas import QuotaService
from kvstore.store.services.range_stream import RangeStreamService
from kvstore.store.services.watch import WatchService
from kvstore.store.services.writes import Writes


@final
class Services:
    """The services that have state or background tasks."""

    def __init__(self, server: KvServer) -> None:
        replica, auth, tasks, quota = server.replica, server.auth, server.tasks, server.quota
        self._background = background = Background()
        writes = Writes(replica, auth, quota, background)
        self.kv = KvService(replica, auth, server.peers, quota, server.waiting_room, writes, background)
        self.keys = KeysService(replica, auth, server.waiting_room, writes, background)
        self.watch = WatchService(replica, auth, server.user_quotas)
        self.lease = LeaseService(replica, auth, tasks, server.leases, server.alarms, quota, writes, background)
        self.tasks = TaskService(replica, auth, tasks, server.alarms, quota, writes, background)
        self.waiters = Waiters()
        self._dispatchers = Dispatchers(replica, tasks, quota, server.subscription_catch_up, background)
        self._jobs = MemberJobs(replica, tasks, server.leases, server.corruption, server.backups, server.shipper)
        self.auditor = Auditor(server.store, auth, tasks)

    def start(self) -> None:
        self._background.start(self.watch.catch_up())
        for service in (self.watch, self.tasks, self._dispatchers, self._jobs, self.auditor):
            self._background.start(service.run())

    async def stop(self) -> None:
        """Call this after the RPC server has closed its connections. Calls in flight get no response."""
        await self.waiters.stop()
        await self._background.stop()


def register(rpc: RpcServer, server: KvServer) -> Services:
    """Add all services to an RPC server that has not started yet."""
    rpc.refusal = partial(_refusal, server)
    # While this member is stalled, leaderless or slow, its callers may be sent to other members.
    rpc.diversion = FitnessDiversion(server.replica, server.alarms, server.floor)
    # The RPC server uses this to check that every method has an access rule.
    rpc.declares = METHODS.__contains__
    rpc.guard = server.auth
    rpc.waiting_room = server.waiting_room
    server.user_quotas.guard(rpc)

    request_log = RequestLog(server.auth, server.replica.now)
    rpc.on_denied = request_log.denied
    server.waiting_room.on_slow = request_log.slow_call
    server.replica.machine.slow_seconds = server.config.warning_apply_duration
    server.replica.machine.on_slow = request_log.slow_apply

    services = Services(server)
    rpc.audit = services.auditor.method
    _add_services_of_store(rpc, server, services)
    _add_services_of_queues(rpc, server, services)
    _add_services_of_operations(rpc, server, services)
    health.register(rpc)
    if server.config.enable_grpc_reflection:
        from kvstore.store.services import reflection

        reflection.register(rpc)
    return services


def _add_services_of_store(rpc: RpcServer, server: KvServer, services: Services) -> None:
    replica, auth = server.replica, server.auth
    for service in (services.kv, services.keys, services.watch, services.lease):
        service.register(rpc)
    PutManyService(replica, rpc).register()
    RangeStreamService(replica, auth, server.waiting_room).register(rpc)

    add = rpc.add_servicer
    add(
        rpc_pb2_grpc.add_ClusterServicer_to_server, _new(ClusterService, replica, auth, server.peers, server.membership)
    )
    add(rpc_pb2_grpc.add_AuthServicer_to_server, _new(AuthService, replica, auth))
    add(add_QuotasServicer_to_server, _new(QuotaService, replica, auth, server.limits, server.user_quotas))
    add(v3lock_pb2_grpc.add_LockServicer_to_server, _new(LockService, rpc.local, auth, services.waiters))
    add(v3election_pb2_grpc.add_ElectionServicer_to_server, _new(ElectionService, rpc.local, auth, services.waiters))


def _add_services_of_queues(rpc: RpcServer, server: KvServer, services: Services) -> None:
    services.tasks.register(rpc)
    SubscriptionService(
        server.replica, server.auth, server.tasks, server.quota, server.subscription_catch_up, services.tasks
    ).register(rpc)


def _add_services_of_operations(rpc: RpcServer, server: KvServer, services: Services) -> None:
    replica, auth, peers, eraser = server.replica, server.auth, server.peers, server.eraser
    history = _new(HistoryService, replica, auth, server.history, eraser)
    rpc.add_servicer(history_pb2_grpc.add_HistoryServicer_to_server, history)
    maintenance = _new(
        MaintenanceService,
        *(replica, auth, peers, server.alarms, server.quota, server.versions, server.leadership),
        *(eraser, server.defragmenter, server.snapshot_files),
    )
    rpc.add_servicer(rpc_pb2_grpc.add_MaintenanceServicer_to_server, maintenance)
    top = Top(rpc, auth, server.leader_calls, services.watch.open_watches)
    peers_service = _new(
        PeersService,
        *(replica, auth, peers, server.features, server.clocks, server.membership, server.admission),
        *(eraser, server.corruption, server.backups, server.shipper, server.overview, top),
    )
    rpc.add_servicer(peer_pb2_grpc.add_PeersServicer_to_server, peers_service)


STATUS_METHODS = with_trait(Trait.OWN_STATUS)
# The methods that a learner serves. The Range handler also checks that the read is allowed to be stale.
LEARNER_METHODS = with_trait(Trait.OWN_STATUS | Trait.LEARNER)
NOT_CAUGHT_UP = KvError(Code.UNAVAILABLE, NOT_APPLIED + "this member is new and has not caught up yet")


def _refusal(server: KvServer, method: str) -> KvError | None:
    """Return why this member does not serve a method at present, or None."""
    if method not in LEARNER_METHODS and is_only_learner(server.replica, server.peers):
        return NOT_SUPPORTED_FOR_LEARNER
    if server.peers.is_new and method not in STATUS_METHODS:
        return NOT_CAUGHT_UP
    return None


def _new[**P](servicer: Callable[P, Any], *arguments: P.args, **options: P.kwargs) -> Any:
    """Create a servicer.

    Type checkers would reject its generated base class as abstract, although a missing method just responds with
    UNIMPLEMENTED.
    """
    return servicer(*arguments, **options)
