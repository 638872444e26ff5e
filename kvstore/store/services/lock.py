"""v3lockpb.Lock: locks for programs that have gRPC but no client library (etcd server/etcdserver/api/v3lock)."""

from functools import partial
from typing import Any, Final, final

from kvstore.errors import Code, KvError
from kvstore.pb.rpc_pb2 import DeleteRangeRequest
from kvstore.pb.v3lock_pb2 import LockRequest, LockResponse, UnlockRequest, UnlockResponse
from kvstore.pb.v3lock_pb2_grpc import LockServicer
from kvstore.rpc.server.generated import ContextCaller
from kvstore.rpc.server.local import LocalMethods
from kvstore.store.access import Auth
from kvstore.store.access.user_quotas import client_of
from kvstore.store.services.lock_queue import Queue, Waiters
from kvstore.store.services.loopback import InnerClient

SESSION_EXPIRED: Final = KvError(Code.UNKNOWN, "mutex: session is expired")


@final
class LockService(LockServicer):
    def __init__(self, methods: LocalMethods, auth: Auth, waiters: Waiters) -> None:
        self._inner_client = partial(InnerClient, methods, auth=auth)
        self._auth = auth
        self._waiters = waiters

    async def Lock(self, request: LockRequest, context: Any) -> LockResponse:
        """Wait without a time limit until the caller has the lock. Returns at once if the lease holds it already."""
        queue = Queue(self._waiters, self._inner_client(context), request.name)
        with self._waiters.slots.take(client_of(self._auth, ContextCaller(context))):
            joined = await queue.join(request.lease, value=None)
            header = await queue.wait_first(joined)
        if header is None:
            raise SESSION_EXPIRED.fresh()
        return LockResponse(header=header, key=joined.contender.key)

    async def Unlock(self, request: UnlockRequest, context: Any) -> UnlockResponse:
        deleted = await self._inner_client(context).delete_range(DeleteRangeRequest(key=request.key))
        return UnlockResponse(header=deleted.header)
