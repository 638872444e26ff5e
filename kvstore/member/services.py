"""Creates the gRPC services of a member, and adds them to its RPC server."""

from functools import partial
from typing import Any, final

from kvstore.auth.methods import METHODS
from kvstore.common.rpcs import Trait, with_trait
from kvstore.errors import NOT_APPLIED, NOT_SUPPORTED_FOR_LEARNER, Code, KvError
from kvstore.member.server import KvServer
from kvstore.operations.audit.auditor import Auditor
from kvstore.operations.jobs.worker import MemberJobs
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
from kvstore.store.services.history.service import HistoryService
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
        background = Background()
        self._background = background
        writes = Writes(server, background)
        self.kv = KvService(server, writes, background)
        self.keys = KeysService(server, writes, background)
        self.watch = WatchService(server)
        self.lease = LeaseService(server, writes, background)
        self.tasks = TaskService(server, writes, background)
        self.waiters = Waiters()
        self._dispatchers = Dispatchers(server, background)
        self._jobs = MemberJobs(server)
        self.auditor = Auditor(server)
        self._server = server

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
    rpc.diversion = FitnessDiversion(server)
    # The RPC server uses this to check that every method has an access rule.
    rpc.declares = METHODS.__contains__
    rpc.guard = server.auth
    rpc.waiting_room = server.waiting_room
    server.user_quotas.guard(rpc)

    services = Services(server)
    rpc.audit = services.auditor.method
    subscriptions = SubscriptionService(server, services.tasks)
    for service in (services.kv, services.keys, services.watch, services.lease, services.tasks, subscriptions):
        service.register(rpc)
    PutManyService(server, rpc).register()
    RangeStreamService(server).register(rpc)

    lock_args = (rpc.local, server.auth, services.waiters)
    rpc.add_servicer(rpc_pb2_grpc.add_ClusterServicer_to_server, _new_servicer(ClusterService, server))
    rpc.add_servicer(rpc_pb2_grpc.add_MaintenanceServicer_to_server, _new_servicer(MaintenanceService, server))
    rpc.add_servicer(peer_pb2_grpc.add_PeersServicer_to_server, _new_servicer(PeersService, server))
    rpc.add_servicer(history_pb2_grpc.add_HistoryServicer_to_server, _new_servicer(HistoryService, server))
    rpc.add_servicer(rpc_pb2_grpc.add_AuthServicer_to_server, _new_servicer(AuthService, server))
    rpc.add_servicer(add_QuotasServicer_to_server, _new_servicer(QuotaService, server))
    rpc.add_servicer(v3lock_pb2_grpc.add_LockServicer_to_server, _new_servicer(LockService, *lock_args))
    rpc.add_servicer(v3election_pb2_grpc.add_ElectionServicer_to_server, _new_servicer(ElectionService, *lock_args))

    health.register(rpc)
    if server.config.enable_grpc_reflection:
        from kvstore.store.services import reflection

        reflection.register(rpc)
    return services


STATUS_METHODS = with_trait(Trait.OWN_STATUS)
# The methods that a learner serves. The Range handler also checks that the read is allowed to be stale.
LEARNER_METHODS = with_trait(Trait.OWN_STATUS | Trait.LEARNER)
NOT_CAUGHT_UP = KvError(Code.UNAVAILABLE, NOT_APPLIED + "this member is new and has not caught up yet")


def _refusal(server: KvServer, method: str) -> KvError | None:
    """Return why this member does not serve a method at present, or None."""
    if method not in LEARNER_METHODS and is_only_learner(server):
        return NOT_SUPPORTED_FOR_LEARNER
    if server.is_new and method not in STATUS_METHODS:
        return NOT_CAUGHT_UP
    return None


def _new_servicer(servicer: Any, *arguments: object) -> Any:
    """Create a servicer without type checking.

    Type checkers would reject its generated base class as abstract, although a missing method just responds with
    UNIMPLEMENTED.
    """
    return servicer(*arguments)
