"""Sends the concurrent puts of one event loop iteration in one call of Keys.PutMany, which saves most of their cost.

A batch is only the first attempt of its puts. Each put has its own idempotency key, and if it fails or is slow, it
continues alone as a `KeyedWrite`.
"""

import asyncio
from typing import Any, Final, final

from kvstore.client.calls.attempts import Headers
from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.idempotency import REFRESH_SECONDS
from kvstore.client.errors import NotConnected
from kvstore.common.idempotency import IDEMPOTENCY_KEY
from kvstore.common.transactions import PUTS_MAX
from kvstore.errors import Code
from kvstore.pb.keys_pb2 import PutManyRequest
from kvstore.pb.rpc_pb2 import PutRequest, PutResponse, ResponseHeader

PUT_BYTES_MAX: Final = 4096  # a larger put is sent alone
PUT_OVERHEAD_BYTES: Final = 64  # an upper bound on the size of a put's idempotency key and protobuf tags


@final
class PutBatch:
    """Puts for one member that have the same timeout. They are sent in the next iteration of the event loop."""

    def __init__(
        self, endpoint: Endpoint, timeout: float, wake_seconds: float, headers: Headers, room_bytes: int
    ) -> None:
        """Create an empty batch, and schedule it to be sent.

        wake_seconds: after this long, the batch counts as slow and its puts may also be sent elsewhere.
        room_bytes: the maximum size of the request.
        """
        self.endpoint = endpoint
        self.timeout = timeout
        self.room_bytes = room_bytes  # 0 once the batch is full or sent
        self._loop = asyncio.get_running_loop()
        self.since = self._loop.time()
        self._wake_seconds = wake_seconds
        self._headers = headers
        self._keys: list[bytes] = []
        self._values: list[bytes] = []
        self._idempotency_keys: list[str] = []
        self._waiters: list[asyncio.Future[None]] = []
        self._stream: Any = None  # the call, once it is sent; its `code` is None until it has ended
        self._loop.call_soon(self._send)

    def add(self, key: bytes, value: bytes, idempotency_key: str, size: int) -> "tuple[int, asyncio.Future[None]]":
        """Return the put's position, and a future that is resolved when the batch has ended or is slow."""
        position = len(self._keys)
        waiter = self._loop.create_future()
        self._keys.append(key)
        self._values.append(value)
        self._idempotency_keys.append(idempotency_key)
        self._waiters.append(waiter)
        self.room_bytes -= size
        if position + 1 >= PUTS_MAX:
            self.room_bytes = 0
        return position, waiter

    def _send(self) -> None:
        self.room_bytes = 0
        request = PutManyRequest(keys=self._keys, values=self._values, idempotency_keys=self._idempotency_keys)
        rpc: Any = self.endpoint.keys.PutMany
        self._stream = stream = rpc.begin(request, self.timeout, self._wake_seconds, self._headers, key="")
        stream.waiters = self._waiters
        if stream.code is not None:  # the call has failed at once
            stream.wake()

    def revision(self, position: int) -> int:
        """Return the revision of a put, or 0 unless the put is known to have succeeded."""
        response = self._stream.response
        return 0 if response is None else response.revisions[position]

    async def response(self, position: int, request: PutRequest) -> PutResponse:
        """Wait for the outcome of a put, and return or raise what a call of KV.Put would."""
        stream = self._stream
        while stream.code is None:
            await stream.waiter()  # a cancellation leaves the stream open, because the other puts need it

        is_refused = stream.code is Code.UNIMPLEMENTED  # the server, or a proxy, does not have PutMany
        is_unsent = is_refused or stream.session is None  # without a session, no connection took the call
        if is_unsent and not self.endpoint.is_connected:
            raise NotConnected(f"no connection to {self.endpoint.url}")
        if is_refused:
            # Send this put alone, and make no further batches for a while.
            now = self._loop.time()
            self.endpoint.batches_from = now + REFRESH_SECONDS
            metadata = [(IDEMPOTENCY_KEY, self._idempotency_keys[position])]
            return await self.endpoint.kv.Put(request, timeout=stream.deadline - now, metadata=metadata)
        if stream.code is not Code.OK:
            raise stream.error()

        for failure in stream.response.failures:
            if failure.position == position:
                raise _as_rpc_error(failure.code, failure.error)
        return PutResponse(header=ResponseHeader(revision=self.revision(position)))


def _as_rpc_error(code: int, message: str) -> Exception:
    from kvstore.rpc.client import grpc_types

    no_metadata = grpc_types.metadata_of(None)
    return grpc_types.AioRpcError(grpc_types.STATUS[code], no_metadata, no_metadata, message, None)
