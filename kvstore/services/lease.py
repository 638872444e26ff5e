"""etcdserverpb.Lease: grants and revocations go through the log, the other requests to the leader's lessor.

As in etcd, a time-to-live request for a missing lease is not an error, and gets -1. Renewals are in keep_alive.py.
"""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final, final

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
from kvstore.services.keep_alive import KeepAliveHandler
from kvstore.services.permissions import check, check_leases
from kvstore.services.writes import REQUEST_ID, Writes
from kvstore.state.command import Op
from kvstore.state.space_cost import LEASE_BYTES
from kvstore.state.tasks.admission.permissions import refuse_controlling_worker
from raft.varint import varint

LEASES_MAX: Final = 1_000_000  # maximum number of leases (about 190 MB of memory); further grants are refused
# If any prefix has a quota, leases may take only 1/STORE_PARTS of the storage quota.
STORE_PARTS: Final = 4
LISTED_MAX: Final = 4000  # leases encoded in one step
UNSIGNED: Final = 1 << 64  # protobuf encodes a negative id as the id plus this number
_LEASE_TAG: Final = b"\x12"  # the protobuf tag of LeaseLeasesResponse.leases
_ID_TAG: Final = b"\x08"  # the protobuf tag of LeaseStatus.ID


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
        may_be_full = server.quota.tight or bool(server.alarms.active)
        if may_be_full and server.store.feature_level >= LEVEL_DELIVERY:
            # Grant workers their leases even when the store is full. Workers free space by completing tasks, and cannot
            # start without a lease.
            worker_calls = [call for call in calls if call.text(REQUEST_ID) == WORKER_LEASE]
            self._grant(worker_calls, is_exempt_from_quota=True)
            calls = [call for call in calls if call.text(REQUEST_ID) != WORKER_LEASE]
        self._grant(calls, is_exempt_from_quota=False)

    def _grant(self, calls: list[Call], *, is_exempt_from_quota: bool) -> None:
        grants: list[tuple[Call, bytes]] = []
        # With authentication, `_propose` applies the limit to each user.
        room = len(calls) if self._server.store.auth.enabled else LEASES_MAX - len(self._leases.lessor)
        # Do not validate the requests here. Apply does so, after it has checked the alarms.
        valid = parsed(calls, LeaseGrantRequest.FromString)
        if self._server.quota.tight and not is_exempt_from_quota:
            valid = self._server.quota.admit(valid, lambda _: LEASE_BYTES)

        for call, request in valid:
            if len(grants) >= room:
                call.fail(TOO_MANY_REQUESTS)
                continue
            raw = call.request
            ttl_min = self._leases.ttl_min
            if ttl_min > request.TTL:
                # The TTL is raised here and not in apply, because the minimum depends on this member's settings.
                request.TTL = ttl_min
                raw = request.SerializeToString()
            grants.append((call, raw))
        if grants:
            request_id = WORKER_LEASE if is_exempt_from_quota else ""  # this id tells apply of the exemption
            self._propose(Op.LEASE_GRANT, grants, request_id)

    @property
    def _sharing_threshold(self) -> int:
        """The total number of leases at which each user becomes limited to a share of that total.

        Prefix quotas do not count leases. Where there are such quotas, leases therefore get only a part of the store.
        """
        store_bytes = self._server.quota.flag  # the configured storage quota
        if not self._server.store.quotas.prefixes or store_bytes <= 0:
            return LEASES_MAX
        return min(LEASES_MAX, store_bytes // STORE_PARTS // LEASE_BYTES)

    def revoke(self, calls: list[Call]) -> None:
        """Revoke leases. Requests are re-encoded, so that a client cannot set fields reserved for the leader."""
        valid = parsed(calls, LeaseRevokeRequest.FromString)
        revocations = [(call, LeaseRevoke(ids=[request.ID]).SerializeToString()) for call, request in valid]
        self._propose(Op.LEASE_REVOKE, revocations)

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
                    if op is Op.LEASE_GRANT and len(self._leases.lessor) >= self._sharing_threshold:
                        self._shares.reserve(who.user, self._sharing_threshold)
                        done = partial(self._shares.granted, who.user, done)
            except KvError as error:
                call.fail(error)
                continue
            proposals.append(Proposal(op, raw, done, who.user, who.revision, request_id, tag=tag))
        self._server.propose(proposals)

    # Requests that the lessor serves

    def time_to_live(self, calls: list[Call]) -> None:
        for call, request in parsed(calls, LeaseTimeToLiveRequest.FromString):
            self._background.start(self._respond_with(call, self._time_to_live(call, request.keys)))

    async def _time_to_live(self, call: Call, with_keys: bool) -> bytes:
        body = await self._leases.time_to_live(call.request)
        if with_keys:  # The keys come from the leader, so catch up with it before checking the permissions for them.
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
            self._background.start(self._respond_with(call, self._encode_leases(call, only_visible)))

    async def _respond_with(self, call: Call, work: Coroutine[Any, Any, bytes]) -> None:
        with fail_on_error(call, "lease call failed"):
            body = await work
            call.reply(self._server.header(self._server.store.current_revision) + body)

    async def _encode_leases(self, call: Call, only_visible: bool) -> bytes:
        """Encode the leases that this member knows. As in etcd, this needs no quorum."""
        if self._server.has_leader:  # another member may have acknowledged a grant or a revocation
            await try_linearizable(self._server)
        await self._leases.loaded()
        ids = self._leases.lessor.ids()
        if self._server.auth.is_on:
            with self._server.store.view() as view:
                who = self._server.auth.identify(call)
                if only_visible:
                    ids = await self._visible_leases(view, who, ids)
                    check(view.auth.refuse_user(who))
                else:
                    await check_leases(view, who, ids, write=False)

        parts: list[bytes] = []
        for start in range(0, len(ids), LISTED_MAX):
            for id_ in ids[start : start + LISTED_MAX]:
                parts.append(field(_LEASE_TAG, _ID_TAG + varint(id_ % UNSIGNED)))
            await asyncio.sleep(0)
        return b"".join(parts)

    async def _visible_leases(self, view: ReadView, who: Identity, ids: list[int]) -> list[int]:
        """Return the leases whose keys the user may read, except those of other users' workers."""
        check(view.auth.refuse_stale(who))  # otherwise all leases with keys would seem to be hidden
        visible = []
        budget = view.budget()
        readable_count = 0
        for id_ in ids:
            with suppress(KvError):  # skips a lease that has a key that the user may not read
                await check_leases(view, who, [id_], write=False)
                readable_count += 1
                if refuse_controlling_worker(view.auth, who, id_, self._server.tasks.ledger) is None:
                    visible.append(id_)
            await budget.pause_if_spent()
        if readable_count == len(ids):
            return visible  # this user could list all leases through etcd's LeaseLeases anyway

        # A lease without keys may belong to any user, and whoever knows its id can revoke it. So such leases are
        # hidden, unless they belong to a worker.
        workers = self._server.tasks.ledger.workers
        in_use = []
        for id_ in visible:
            if id_ in workers or view.scan(*schema.leased_rows(id_)).first() is not None:
                in_use.append(id_)
            await budget.pause_if_spent()
        return in_use

    def open(self, stream: Stream) -> KeepAliveHandler:
        return KeepAliveHandler(stream, self._server, self._background)
