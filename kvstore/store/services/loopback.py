"""Calls this member's own services on behalf of a client.

Lock and Election are built on keys, leases and watches. They make the calls that a client could make over the wire, in
the client's name, through the RPC server's ordinary methods (kvstore/rpc/server/local.py). So the same checks, limits
and permissions apply as for a plain put or watch.

As in etcd, an error keeps its text but gets the code Unknown. The exception is a waiting call whose access is revoked:
etcd has no error for that case, so the original code is kept.
"""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from dataclasses import replace
from typing import Any, final

from kvstore.common.idempotency import IDEMPOTENCY_KEY
from kvstore.errors import COMPACTED, PERMISSION_DENIED, Code, KvError
from kvstore.pb.rpc_pb2 import (
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseGrantRequest,
    LeaseGrantResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from kvstore.rpc.server.generated import ContextCaller
from kvstore.rpc.server.local import LocalCall, LocalMethods, Origin
from kvstore.store.access import LOGGED_OUT, Auth
from kvstore.store.services.diversion import REQUIRE_LEADER


def unknown(error: KvError) -> KvError:
    """Return the error with the code Unknown.

    etcd's Lock and Election services do the same, because they pass on Go client errors that have no gRPC status.
    """
    return KvError(Code.UNKNOWN, error.message)


def origin_of(context: Any) -> Origin:
    """Return the client's metadata and address for the inner calls. `context` is a ServicerContext.

    The client's deadline is not passed on, because the inner calls that clean up must still work after it has expired.
    """
    metadata = {str(key).lower(): value for key, value in context.invocation_metadata() or ()}
    metadata.pop(REQUIRE_LEADER, None)
    metadata.pop(IDEMPOTENCY_KEY, None)  # one idempotency key cannot cover several inner requests
    return Origin(metadata, context.peer(), common_name=ContextCaller(context).common_name, is_inner=True)


@final
class InnerClient:
    """Makes requests in the name of one client. All methods raise KvError."""

    def __init__(self, methods: LocalMethods, context: Any, auth: Auth | None = None) -> None:
        self._methods = methods
        self._origin = origin_of(context)  # the only source of identity for inner requests
        # Inner requests use a delegated token, since a call may wait for longer than the client's token is valid.
        # `_delegated` holds the token and its login, because the token is valid only while the login is referenced.
        self._delegated = None if auth is None else auth.delegate(LocalCall(b"", self._origin))
        if self._delegated is not None:
            token, _ = self._delegated
            self._origin = replace(self._origin, metadata={**self._origin.metadata, "token": token})

    async def txn(self, request: TxnRequest) -> TxnResponse:
        return TxnResponse.FromString(await self._call("/etcdserverpb.KV/Txn", request))

    async def range(self, request: RangeRequest) -> RangeResponse:
        return RangeResponse.FromString(await self._call("/etcdserverpb.KV/Range", request))

    async def delete_range(self, request: DeleteRangeRequest) -> DeleteRangeResponse:
        return DeleteRangeResponse.FromString(await self._call("/etcdserverpb.KV/DeleteRange", request))

    async def lease_grant(self, request: LeaseGrantRequest) -> LeaseGrantResponse:
        return LeaseGrantResponse.FromString(await self._call("/etcdserverpb.Lease/LeaseGrant", request))

    async def _call(self, path: str, request: Any) -> bytes:
        try:
            return await self._methods.call(path, request.SerializeToString(), self._origin)
        except KvError as error:
            raise unknown(error) from None

    async def watch(self, request: WatchCreateRequest) -> AsyncGenerator[WatchResponse]:
        """Yield the responses with events until a compaction cancels the watch. Close the generator after use."""
        create = WatchRequest(create_request=request).SerializeToString()
        try:
            stream = self._methods.stream("/etcdserverpb.Watch/Watch", _once(create), self._origin)
            async with aclosing(stream) as messages:
                async for message in messages:
                    response = WatchResponse.FromString(message)
                    if response.compact_revision or response.cancel_reason == COMPACTED.message:
                        return
                    if response.canceled:
                        raise _cancellation_error(response)
                    if response.events:
                        yield response
        except KvError as error:
            if error in (PERMISSION_DENIED, LOGGED_OUT):
                raise
            raise unknown(error) from None


def _cancellation_error(response: WatchResponse) -> KvError:
    has_lost_access = not response.created and response.cancel_reason.endswith(PERMISSION_DENIED.message)
    if has_lost_access:
        return PERMISSION_DENIED.fresh()
    return KvError(Code.UNKNOWN, response.cancel_reason or "etcdserver: watch canceled")


async def _once(request: bytes) -> AsyncIterator[bytes]:
    yield request
