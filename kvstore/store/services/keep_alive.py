"""Lease.LeaseKeepAlive: the streams on which clients renew their leases.

Keep-alives that arrive together are renewed together, even from different streams. A response's header dates from
before the renewal. As in etcd, a missing lease is not an error: its keep-alive gets TTL 0.
"""

from functools import partial
from typing import Final, final

from google.protobuf.message import DecodeError

from kvstore.auth.table import Identity
from kvstore.errors import TOO_MANY_REQUESTS, KvError
from kvstore.pb.rpc_pb2 import (
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
)
from kvstore.rpc.server.base import Stream
from kvstore.store.access import Auth
from kvstore.store.background import Background
from kvstore.store.leases.leases import Leases
from kvstore.store.replica import Replica
from kvstore.store.services.permissions import check, check_leases
from kvstore.store.services.watch import MALFORMED_MESSAGE

QUEUED_BYTES_MAX: Final = 4 << 20  # the limit on a stream's unread responses
CHECKING_MAX: Final = 1000  # maximum number of keep-alive batches per stream that await a permission check
_ID_BYTES: Final = 11  # maximum size of a keep-alive request that contains only an id


@final
class KeepAliveHandler:
    """One stream of keep-alives."""

    def __init__(self, stream: Stream, replica: Replica, auth: Auth, leases: Leases, background: Background) -> None:
        self._stream = stream
        self._replica = replica
        self._auth = auth
        self._store = replica.store
        self._leases = leases
        self._headers = replica.headers
        self._background = background
        self._pending_batches = 0  # batches of keep-alives that have no response yet
        self._half_closed = False
        # Most streams repeat the same request and get the same response, so the last of each is cached.
        self._last_request = (b"", 0)  # the encoded request and its lease id
        self._last_response = (0, 0, b"")  # the lease id, the TTL and the encoded response

    def received(self, messages: list[bytes]) -> None:
        try:
            ids = [self._parse_lease_id(message) for message in messages]
        except DecodeError:
            self._stream.close(MALFORMED_MESSAGE)
            return
        if self._stream.queued_bytes > QUEUED_BYTES_MAX:
            self._stream.close(TOO_MANY_REQUESTS)
            return

        self._pending_batches += 1
        if self._auth.is_on:
            self._authorize_and_renew(ids)
        else:
            self._keep_alive(ids)

    def _parse_lease_id(self, message: bytes) -> int:
        last_message, last_id = self._last_request
        if message == last_message:
            return last_id
        id_ = LeaseKeepAliveRequest.FromString(message).ID
        if len(message) <= _ID_BYTES:
            self._last_request = (message, id_)
        return id_

    def _encode_response(self, id_: int, ttl: int) -> bytes:
        last_id, last_ttl, response = self._last_response
        if id_ != last_id or ttl != last_ttl:
            response = LeaseKeepAliveResponse(ID=id_, TTL=ttl).SerializeToString()
            self._last_response = (id_, ttl, response)
        return response

    def _keep_alive(self, ids: list[int]) -> None:
        header = self._headers.encode(self._store.current_revision)
        self._leases.keep_alive(ids, partial(self._renewed, header, ids))

    def _authorize_and_renew(self, ids: list[int]) -> None:
        """Check permissions, then renew. A renewal keeps a lease's keys alive, so it needs write access to them."""
        auth = self._auth
        try:
            who = auth.identify(self._stream)
            check(auth.table.refuse_user(who))
        except KvError as error:
            self._stream.close(error)
            return
        if auth.table.may_write_everything(who.user):
            self._keep_alive(ids)
        elif self._pending_batches > CHECKING_MAX:
            self._stream.close(TOO_MANY_REQUESTS)
        else:
            self._background.start(self._check_keys_and_renew(who, ids))

    async def _check_keys_and_renew(self, who: Identity, ids: list[int]) -> None:
        try:
            with self._replica.store.view() as view:
                await check_leases(view, who, ids, write=True)
        except KvError as error:
            self._stream.close(error.with_traceback(None))
        else:
            self._keep_alive(ids)

    def _renewed(self, header: bytes, ids: list[int], ttls: list[int] | KvError) -> None:
        self._pending_batches -= 1
        if isinstance(ttls, KvError):
            self._stream.close(ttls)
            return
        self._stream.send([header + self._encode_response(id_, ttls[index]) for index, id_ in enumerate(ids)])
        if self._pending_batches:
            return
        # No other response is pending, so send this one without waiting to batch it.
        self._stream.hurry()
        if self._half_closed:
            self._stream.close()

    def drained(self) -> None:
        pass

    def half_closed(self) -> None:
        """As in etcd, close the stream after the last response, since the client sends no more requests."""
        self._half_closed = True
        if not self._pending_batches:
            self._stream.close()

    def closed(self) -> None:
        pass
