"""Sends the concurrent puts of one event loop iteration in one call of Keys.PutMany, which saves most of their cost.

    put a        no other put is in progress, so it is sent at once with KV.Put
    put b, c     a is in progress, so they share a `PutBatch`, which is sent in the loop's next iteration

A batch is only the first attempt of its puts. Each put has its own idempotency key, and if it fails or is slow, it
continues alone as a `KeyedWrite`.
"""

import asyncio
from collections.abc import Awaitable
from typing import TYPE_CHECKING, Any, Final, final

from kvstore.client.calls.attempts import FirstAttempt, RetriedCall
from kvstore.client.calls.dispatch import Dispatcher, fast_path_rpc, first_headers
from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.calls.hedge import hedge_delay
from kvstore.client.calls.idempotency import REFRESH_SECONDS, KeySource
from kvstore.client.calls.keyed_write import KeyedWrite
from kvstore.client.calls.methods import Headers, trace_headers
from kvstore.client.errors import NotConnected
from kvstore.common.idempotency import IDEMPOTENCY_KEY
from kvstore.common.transactions import PUTS_MAX
from kvstore.errors import Code
from kvstore.pb.keys_pb2 import PutManyRequest
from kvstore.pb.rpc_pb2 import PutRequest, PutResponse, ResponseHeader

if TYPE_CHECKING:
    from kvstore.rpc.client.unary_response import UnaryResponse

PUT_BYTES_MAX: Final = 4096  # a larger put is sent alone
PUT_OVERHEAD_BYTES: Final = 64  # an upper bound on the size of a put's idempotency key and protobuf tags


@final
class PutBatch:
    """Puts for one member that have the same timeout. They are sent in the next iteration of the event loop."""

    _call: UnaryResponse  # the call, once it is sent; its `code` is None until it has ended

    def __init__(
        self, endpoint: Endpoint, timeout: float, slow_after_seconds: float, headers: Headers, room_bytes: int
    ) -> None:
        """Create an empty batch, and schedule it to be sent.

        slow_after_seconds: after this long, the batch counts as slow and its puts may also be sent elsewhere.
        room_bytes: the maximum size of the request.
        """
        self.endpoint = endpoint
        self.timeout = timeout
        self.room_bytes = room_bytes
        self.is_open = True  # False once the batch is full or sent
        self._loop = asyncio.get_running_loop()
        self.created_at = self._loop.time()
        self._slow_after_seconds = slow_after_seconds
        self._headers = headers
        self._keys: list[bytes] = []
        self._values: list[bytes] = []
        self._idempotency_keys: list[str] = []
        self._waiters: list[asyncio.Future[None]] = []
        self._loop.call_soon(self._send)

    def add(self, key: bytes, value: bytes, idempotency_key: str, size: int) -> tuple[int, asyncio.Future[None]]:
        """Return the put's position, and a future that is resolved when the batch has ended or is slow."""
        position = len(self._keys)
        waiter = self._loop.create_future()
        self._keys.append(key)
        self._values.append(value)
        self._idempotency_keys.append(idempotency_key)
        self._waiters.append(waiter)
        self.room_bytes -= size
        if position + 1 >= PUTS_MAX:
            self.is_open = False
        return position, waiter

    def _send(self) -> None:
        self.is_open = False
        request = PutManyRequest(keys=self._keys, values=self._values, idempotency_keys=self._idempotency_keys)
        rpc: Any = self.endpoint.keys.PutMany
        # The call as a whole needs no idempotency key, because each put has its own.
        self._call = rpc.begin(request, self.timeout, self._slow_after_seconds, self._headers, key="")
        self._call.waiters = self._waiters  # the call resolves these futures when it ends or becomes slow
        if self._call.code is not None:  # the call has failed before it had the futures
            self._call.wake()

    def revision(self, position: int) -> int | None:
        """Return the revision of a put, or None if the put has failed or has no response yet."""
        response = self._call.response
        if response is None:
            return None
        revision: int = response.revisions[position]
        return revision or None  # the member reports 0 for a failed put

    async def response(self, position: int, request: PutRequest) -> PutResponse:
        """Wait for the outcome of a put, and return or raise what a call of KV.Put would."""
        call = self._call
        while call.code is None:
            await call.waiter()  # a cancellation leaves the call running, because the other puts need it

        lacks_put_many = call.code is Code.UNIMPLEMENTED  # a proxy may not pass it
        is_unapplied = lacks_put_many or call.session is None  # `session` is the connection that has taken the call
        if is_unapplied and not self.endpoint.is_connected:
            # Unlike an RPC error, this tells the caller that the put has certainly not been applied.
            raise NotConnected(f"no connection to {self.endpoint.url}")
        if lacks_put_many:
            return await self._fall_back_to_put(position, request)
        if call.code is not Code.OK:
            raise call.error()

        for failure in call.response.failures:
            if failure.position == position:
                raise _as_rpc_error(failure.code, failure.error)
        return PutResponse(header=ResponseHeader(revision=call.response.revisions[position]))

    async def _fall_back_to_put(self, position: int, request: PutRequest) -> PutResponse:
        """Send one put with KV.Put, and suspend batching at this endpoint for a while."""
        now = self._loop.time()
        self.endpoint.batches_from = now + REFRESH_SECONDS  # when batching resumes
        metadata = [(IDEMPOTENCY_KEY, self._idempotency_keys[position])]
        return await self.endpoint.kv.Put(request, timeout=self._call.deadline - now, metadata=metadata)


@final
class PutBatcher:
    """Sends a put alone if no other is in progress, and otherwise adds it to a batch."""

    def __init__(self, pool: EndpointPool, key_source: KeySource, dispatcher: Dispatcher) -> None:
        self._pool = pool
        self._idempotency = key_source
        self._dispatcher = dispatcher
        self._puts_in_progress = 0
        self._batch: PutBatch | None = None

    async def put(self, key: bytes, value: bytes, timeout: float) -> int:
        """Write a key, and return the revision. A call that begins a little later may overtake a batched put."""
        # Every put runs through here, so the path of a successful batched put is not a separate function.
        size = len(key) + len(value) + PUT_OVERHEAD_BYTES
        batch = self._batch_for(size, timeout) if self._puts_in_progress else None

        self._puts_in_progress += 1
        try:
            if batch is None:
                response = await self._send_alone(PutRequest(key=key, value=value), timeout)
                return response.header.revision

            # An idempotency key holds only for this cluster and user, and either may change during the wait.
            idempotency_key = self._idempotency.new_key()
            cluster_id = self._idempotency.cluster_id
            has_user = self._pool.credentials is not None and self._pool.credentials.token != ""

            position, waiter = batch.add(key, value, idempotency_key, size)
            await waiter
            revision = batch.revision(position)
            if revision is not None:
                self._pool.succeeded(batch.endpoint)
                return revision
            request = PutRequest(key=key, value=value)
            return await self._continue_alone(batch, position, request, idempotency_key, cluster_id, has_user)
        finally:
            self._puts_in_progress -= 1
            if not self._puts_in_progress:
                self._batch = None  # frees its values

    def _send_alone(self, request: PutRequest, timeout: float) -> Awaitable[PutResponse]:
        write_class = self._dispatcher.write_class(request, is_idempotent=False)
        return self._dispatcher.call(write_class, lambda e: e.kv.Put, request, timeout, is_idempotent=False)

    async def _continue_alone(
        self, batch: PutBatch, position: int, request: PutRequest, idempotency_key: str, cluster_id: int, has_user: bool
    ) -> int:
        """Hand a put that has failed or is slow to a `KeyedWrite`, and return its revision."""
        first_attempt = FirstAttempt(
            endpoint=batch.endpoint,
            response=batch.response(position, request),
            sent_at=batch.created_at,
            may_be_hedged=True,
            idempotency_key=idempotency_key,
            cluster_id=cluster_id,
            has_user=has_user,
        )
        call: RetriedCall[PutRequest, PutResponse] = self._dispatcher.new_call(
            KeyedWrite, lambda e: e.kv.Put, request, batch.timeout, is_idempotent=False
        )
        response = await call.run(first_attempt)
        return response.header.revision

    def _batch_for(self, size: int, timeout: float) -> PutBatch | None:
        """Return a batch with room for a put of this size, or None if the put must be sent alone."""
        if size > PUT_BYTES_MAX or trace_headers():  # a batch cannot carry the trace of each put
            return None

        batch = self._batch
        if batch is not None and batch.is_open:
            fits = size <= batch.room_bytes and timeout == batch.timeout
            if fits:
                return batch

        endpoint = self._pool.pick()
        room_bytes = self._idempotency.limits.request_bytes
        if size > room_bytes or not self._can_batch(endpoint, timeout):
            return None

        # The batch is slow when a single put would be *hedged* (also sent elsewhere), or else only at its timeout.
        hedge_after_seconds = hedge_delay(self._pool, timeout, KeyedWrite.is_cheap_to_copy)
        slow_after_seconds = hedge_after_seconds or timeout
        self._batch = PutBatch(endpoint, timeout, slow_after_seconds, first_headers(self._pool), room_bytes)
        return self._batch

    def _can_batch(self, endpoint: Endpoint, timeout: float) -> bool:
        has_idempotency_keys = (
            self._dispatcher.retry_writes and self._idempotency.is_supported and self._idempotency.is_fresh(endpoint)
        )
        if not has_idempotency_keys:
            return False  # a put could not be retried after its batch has failed
        if fast_path_rpc(endpoint, lambda e: e.keys.PutMany, timeout) is None:
            return False  # only a connected channel of kvstore's own gRPC client can send a batch
        is_suspended = asyncio.get_running_loop().time() < endpoint.batches_from
        return not is_suspended


def _as_rpc_error(code: int, message: str) -> Exception:
    from kvstore.rpc.client import grpc_types

    no_metadata = grpc_types.metadata_of(None)
    return grpc_types.AioRpcError(grpc_types.STATUS[code], no_metadata, no_metadata, message, None)
