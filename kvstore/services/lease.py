"""etcdserverpb.Lease: grants and revocations go through the log, the other requests to the leader's lessor.

Keep-alives that arrive together are renewed together, even from different streams. A response's header dates from
before the renewal. As in etcd, a missing lease is not an error: a keep-alive then gets TTL 0, and a time-to-live
request gets -1.
"""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final, final

from google.protobuf.message import DecodeError

from kvstore.auth.table import NOBODY, Identity
from kvstore.common.reserved import WORKER_LEASE
from kvstore.errors import TOO_MANY_REQUESTS, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import field
from kvstore.mvcc.schema import LEVEL_DELIVERY
from kvstore.mvcc.store import ReadView
from kvstore.pb.command_pb2 import LeaseRevoke
from kvstore.pb.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
)
from kvstore.rpc.server.base import Call, Stream
from kvstore.rpc.server.interface import RpcServer
from kvstore.server.background import Background
from kvstore.server.lease_shares import LeaseShares
from kvstore.server.replica import try_linearizable
from kvstore.server.requests.idempotency_tags import idempotency_tag_of
from kvstore.server.requests.proposal import Proposal
from kvstore.server.server import KvServer
from kvstore.services.calls import fail_on_error, parsed
from kvstore.services.permissions import check, check_leases
from kvstore.services.watch import MALFORMED_MESSAGE
from kvstore.services.writes import REQUEST_ID, Writes
from kvstore.state.command import Op
from kvstore.state.space_cost import LEASE_BYTES
from kvstore.state.tasks.admission.permissions import refuse_worker
from raft.varint import varint

LEASES_MAX: Final = 1_000_000  # maximum number of leases (about 190 MB of memory); further grants are refused
STORE_PARTS: Final = 4  # where prefixes have quotas, leases may take 1/STORE_PARTS of the store
QUEUED_BYTES_MAX: Final = 4 << 20  # the limit on a stream's unread responses
CHECKING_MAX: Final = 1000  # maximum number of keep-alive batches per stream that await a permission check
LISTED_MAX: Final = 4000  # leases encoded in one step
_ID_BYTES: Final = 11  # maximum size of a keep-alive request that contains only an id
UNSIGNED: Final = 1 << 64  # protobuf encodes a negative id as the id plus this number


@final
class LeaseService:
    def __init__(self, server: KvServer, writes: Writes, background: Background) -> None:
        self._server = server
        self._writes = writes
        self._leases = server.leases
        self._background = background
        self._shares = LeaseShares(server.leases.lessor)

    def register(self, rpc: RpcServer) -> None:
        rpc.add_calls("/etcdserverpb.Lease/LeaseGrant", self.grant)
        rpc.add_calls("/etcdserverpb.Lease/LeaseRevoke", self.revoke)
        rpc.add_calls("/etcdserverpb.Lease/LeaseTimeToLive", self.time_to_live)
        rpc.add_calls("/etcdserverpb.Lease/LeaseLeases", self.list_)
        rpc.add_calls("/kvstore.v1.Keys/Leases", partial(self.list_, only_visible=True))
        rpc.add_stream("/etcdserverpb.Lease/LeaseKeepAlive", self.open)

    # Requests that go through the log

    def grant(self, calls: list[Call]) -> None:
        server = self._server
        if (server.quota.tight or server.alarms.active) and server.store.feature_level >= LEVEL_DELIVERY:
            # Grant workers their leases even when the store is full. Workers free space by completing tasks, and cannot
            # start without a lease.
            self._grant([call for call in calls if call.text(REQUEST_ID) == WORKER_LEASE], WORKER_LEASE)
            calls = [call for call in calls if call.text(REQUEST_ID) != WORKER_LEASE]
        self._grant(calls, "")

    def _grant(self, calls: list[Call], request_id: str) -> None:
        granted: list[tuple[Call, bytes]] = []
        # With authentication, `_propose` applies the limit to each user.
        room = len(calls) if self._server.store.auth.enabled else LEASES_MAX - len(self._leases.lessor)
        # Do not validate the requests here. Apply does so, after it has checked the alarms.
        good = parsed(calls, LeaseGrantRequest.FromString)
        if self._server.quota.tight and not request_id:
            good = self._server.quota.admit(good, lambda _: LEASE_BYTES)
        for call, request in good:
            if len(granted) >= room:
                call.fail(TOO_MANY_REQUESTS)
                continue
            raw = call.request
            ttl_min = self._leases.ttl_min
            if ttl_min > request.TTL:
                # The TTL is raised here and not in apply, because the minimum depends on this member's settings.
                request.TTL = ttl_min
                raw = request.SerializeToString()
            granted.append((call, raw))
        if granted:
            self._propose(Op.LEASE_GRANT, granted, request_id)

    @property
    def _limit(self) -> int:
        """The number of leases from which each user gets only a share. No prefix quota counts leases."""
        store_bytes = self._server.quota.flag if self._server.store.quotas.prefixes else 0
        return min(LEASES_MAX, store_bytes // STORE_PARTS // LEASE_BYTES) if store_bytes > 0 else LEASES_MAX

    def revoke(self, calls: list[Call]) -> None:
        """Revoke leases. Requests are re-encoded, so that a client cannot set fields reserved for the leader."""
        good = parsed(calls, LeaseRevokeRequest.FromString)
        self._propose(
            Op.LEASE_REVOKE, [(call, LeaseRevoke(ids=[request.ID]).SerializeToString()) for call, request in good]
        )

    def _propose(self, op: Op, calls: list[tuple[Call, bytes]], request_id: str = "") -> None:
        proposals = []
        auth = self._server.auth if self._server.store.auth.enabled else None
        who = NOBODY
        for call, raw in calls:
            done = partial(self._writes.respond, call)
            try:
                tag = idempotency_tag_of(call, bytes([op]), call.request)
                if auth is not None:
                    who = auth.identify(call)
                    if op is Op.LEASE_GRANT and len(self._leases.lessor) >= self._limit:
                        self._shares.reserve(who.user, self._limit)
                        done = partial(self._shares.granted, who.user, done)
            except KvError as error:
                call.fail(error)
                continue
            proposals.append(Proposal(op, raw, done, who.user, who.revision, request_id, tag=tag))
        self._server.propose(proposals)

    # Requests that the lessor serves

    def time_to_live(self, calls: list[Call]) -> None:
        for call, request in parsed(calls, LeaseTimeToLiveRequest.FromString):
            self._background.start(self._answer(call, self._time_to_live(call, request.keys)))

    async def _time_to_live(self, call: Call, keys: bool) -> bytes:
        body = await self._leases.time_to_live(call.request)
        if keys:  # The keys come from the leader, so catch up with it before checking the permissions for them.
            await self._server.linearizable()
        elif self._server.auth.is_on:
            await self._server.auth.learn_permissions()
        if self._server.auth.is_on:
            table = self._server.auth.table
            who = self._server.auth.identify(call)
            check(table.refuse_user(who))
            if not table.is_root(who.user):
                for key in LeaseTimeToLiveResponse.FromString(body).keys:
                    check(table.refuse_read(who, key))
        return body

    def list_(self, calls: list[Call], only_visible: bool = False) -> None:
        for call, _ in parsed(calls, LeaseLeasesRequest.FromString):
            self._background.start(self._answer(call, self._listed(call, only_visible)))

    async def _answer(self, call: Call, work: Coroutine[Any, Any, bytes]) -> None:
        with fail_on_error(call, "lease call failed"):
            body = await work
            call.reply(self._server.header(self._server.store.current_revision) + body)

    async def _listed(self, call: Call, only_visible: bool) -> bytes:
        """Encode the leases that this member knows. As in etcd, this needs no quorum."""
        if self._server.has_leader:  # another member may have acknowledged a grant or a revocation
            await try_linearizable(self._server)
        await self._leases.loaded()
        ids = self._leases.lessor.ids()
        if self._server.auth.is_on:
            with self._server.store.view() as view:
                who = self._server.auth.identify(call)
                ids = await self._visible(view, who, ids) if only_visible else ids
                await check_leases(view, who, [] if only_visible else ids, write=False)
        parts: list[bytes] = []
        for at in range(0, len(ids), LISTED_MAX):
            parts += [field(b"\x12", b"\x08" + varint(id_ % UNSIGNED)) for id_ in ids[at : at + LISTED_MAX]]
            await asyncio.sleep(0)
        return b"".join(parts)

    async def _visible(self, view: ReadView, who: Identity, ids: list[int]) -> list[int]:
        check(view.auth.refuse_stale(who))  # otherwise all leases with keys would seem to be hidden
        found = []
        budget = view.budget()
        readable = 0
        for id_ in ids:
            with suppress(KvError):
                await check_leases(view, who, [id_], write=False)
                readable += 1
                if refuse_worker(view.auth, who, id_, self._server.tasks.ledger) is None:
                    found.append(id_)
            await budget.pause_if_spent()
        if readable == len(ids):
            return found  # LeaseLeases would show them too
        # A lease without keys may be anybody's, and any user who knows its id can revoke it.
        workers = self._server.tasks.ledger.workers
        used = []
        for id_ in found:
            if id_ in workers or view.scan(*schema.leased_rows(id_)).first() is not None:
                used.append(id_)
            await budget.pause_if_spent()
        return used

    def open(self, stream: Stream) -> "KeepAliveHandler":
        return KeepAliveHandler(stream, self._server, self._background)


@final
class KeepAliveHandler:
    """One stream of keep-alives."""

    def __init__(self, stream: Stream, server: KvServer, background: Background) -> None:
        self._stream = stream
        self._server = server
        self._store = server.store
        self._leases = server.leases
        self._headers = server.headers
        self._background = background
        self._waiting = 0  # lists of keep-alives that have no response yet
        self._half_closed = False
        # Most streams repeat the same request and get the same response, so the last of each is cached.
        self._request = (b"", 0)  # the encoded request and its lease id
        self._answer = (0, 0, b"")  # the lease id, the TTL and the encoded response

    def received(self, messages: list[bytes]) -> None:
        try:
            ids = [self._id_in(message) for message in messages]
        except DecodeError:
            self._stream.close(MALFORMED_MESSAGE)
            return
        if self._stream.queued_bytes > QUEUED_BYTES_MAX:
            self._stream.close(TOO_MANY_REQUESTS)
            return
        self._waiting += 1
        if self._store.auth.enabled:
            self._check_first(ids)
        else:
            self._keep_alive(ids)

    def _id_in(self, message: bytes) -> int:
        if message == self._request[0]:
            return self._request[1]
        id_ = LeaseKeepAliveRequest.FromString(message).ID
        if len(message) <= _ID_BYTES:
            self._request = (message, id_)
        return id_

    def _encoded(self, id_: int, ttl: int) -> bytes:
        if id_ != self._answer[0] or ttl != self._answer[1]:
            self._answer = (id_, ttl, LeaseKeepAliveResponse(ID=id_, TTL=ttl).SerializeToString())
        return self._answer[2]

    def _keep_alive(self, ids: list[int]) -> None:
        head = self._headers.encode(self._store.current_revision)
        self._leases.keep_alive(ids, partial(self._renewed, head, ids))

    def _check_first(self, ids: list[int]) -> None:
        """Check permissions, then renew. A renewal keeps a lease's keys alive, so it needs write access to them."""
        auth = self._server.auth
        try:
            who = auth.identify(self._stream)
            check(auth.table.refuse_user(who))
        except KvError as error:
            self._stream.close(error)
            return
        if auth.table.may_write_everything(who.user):
            self._keep_alive(ids)
        elif self._waiting > CHECKING_MAX:
            self._stream.close(TOO_MANY_REQUESTS)
        else:
            self._background.start(self._checked(who, ids))

    async def _checked(self, who: Identity, ids: list[int]) -> None:
        try:
            with self._server.store.view() as view:
                await check_leases(view, who, ids, write=True)
        except KvError as error:
            self._stream.close(error.with_traceback(None))
        else:
            self._keep_alive(ids)

    def _renewed(self, head: bytes, ids: list[int], ttls: list[int] | KvError) -> None:
        self._waiting -= 1
        if isinstance(ttls, KvError):
            self._stream.close(ttls)
            return
        self._stream.send([head + self._encoded(id_, ttls[at]) for at, id_ in enumerate(ids)])
        if self._waiting:
            return
        self._stream.hurry()
        if self._half_closed:
            self._stream.close()

    def drained(self) -> None:
        pass

    def half_closed(self) -> None:
        """As in etcd, close the stream after the last response, since the client sends no more requests."""
        self._half_closed = True
        if not self._waiting:
            self._stream.close()

    def closed(self) -> None:
        pass
