"""etcdserverpb.Lease: grants and revocations, which go through the log.

Renewals are in keep_alive.py, and queries in lease_queries.py. The number of leases is limited in one of two ways:

    without authentication   grants beyond LEASES_MAX are refused (`_admit_to_total_limit`)
    with authentication      beyond a threshold, each user still gets a small share, so that none can lock out the rest
                             (`_reserve_share`)

`kvctl lease list` and `only_readable` show a user the leases whose keys it may all read, and its own workers' leases.
They show leases without keys only if the user may read the keys of all leases.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final, final

from kvstore.common.reserved import WORKER_LEASE
from kvstore.errors import TOO_MANY_REQUESTS, KvError
from kvstore.pb.command_pb2 import LeaseRevoke
from kvstore.pb.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseRevokeRequest,
)
from kvstore.rpc.server.base import Call, Stream
from kvstore.rpc.server.interface import RpcServer
from kvstore.store.access import Auth
from kvstore.store.background import Background
from kvstore.store.leases.leases import Leases
from kvstore.store.leases.shares import LeaseShares
from kvstore.store.replica import Replica
from kvstore.store.requests.idempotency_tags import idempotency_tag_of
from kvstore.store.requests.proposal import Proposal
from kvstore.store.services.calls import parsed
from kvstore.store.services.keep_alive import KeepAliveHandler
from kvstore.store.services.lease_queries import LeaseQueries
from kvstore.store.services.writes import REQUEST_ID, Writes
from kvstore.store.space.alarms import Alarms
from kvstore.store.space.quota import Quota
from kvstore.store.state.applier import Result
from kvstore.store.state.command import Op
from kvstore.store.state.queues import Queues
from kvstore.store.state.space_cost import LEASE_BYTES

LEASES_MAX: Final = 1_000_000  # maximum number of leases (about 190 MB of memory); further grants are refused
# If any prefix has a quota, leases may take only 1/QUOTA_DIVISOR of the storage quota.
QUOTA_DIVISOR: Final = 4

OnResult = Callable[[Result], None]
Grants = list[tuple[Call, LeaseGrantRequest]]


@final
class LeaseService:
    def __init__(
        self,
        replica: Replica,
        auth: Auth,
        queues: Queues,
        leases: Leases,
        alarms: Alarms,
        quota: Quota,
        writes: Writes,
        background: Background,
    ) -> None:
        self._replica = replica
        self._auth = auth
        self._queues = queues
        self._alarms = alarms
        self._quota = quota
        self._writes = writes
        self._leases = leases
        self._all_leases = leases.lessor
        self._background = background
        self._shares = LeaseShares(self._all_leases)

    def register(self, rpc: RpcServer) -> None:
        queries = LeaseQueries(self._replica, self._auth, self._queues, self._leases, self._background)
        rpc.add_calls("/etcdserverpb.Lease/LeaseGrant", self.grant)
        rpc.add_calls("/etcdserverpb.Lease/LeaseRevoke", self.revoke)
        rpc.add_calls("/etcdserverpb.Lease/LeaseTimeToLive", queries.time_to_live)
        rpc.add_calls("/etcdserverpb.Lease/LeaseLeases", queries.list_)
        rpc.add_calls("/kvstore.v1.Keys/Leases", partial(queries.list_, only_visible=True))
        rpc.add_stream("/etcdserverpb.Lease/LeaseKeepAlive", self.open_keep_alive)

    def open_keep_alive(self, stream: Stream) -> KeepAliveHandler:
        return KeepAliveHandler(stream, self._replica, self._auth, self._leases, self._background)

    def grant(self, calls: list[Call]) -> None:
        is_near_quota = self._quota.tight
        may_be_full = is_near_quota or bool(self._alarms.active)
        if may_be_full:
            # Grant workers their leases even when the store is full. Workers free space by completing tasks, and cannot
            # start without a lease. They mark their calls with the request id WORKER_LEASE.
            worker_calls = [call for call in calls if call.text(REQUEST_ID) == WORKER_LEASE]
            self._grant(worker_calls, is_exempt_from_quota=True)
            calls = [call for call in calls if call.text(REQUEST_ID) != WORKER_LEASE]
        self._grant(calls, is_exempt_from_quota=False)

    def _grant(self, calls: list[Call], *, is_exempt_from_quota: bool) -> None:
        # Do not validate the requests here. Apply does so, after it has checked the alarms.
        grants = parsed(calls, LeaseGrantRequest.FromString)
        is_near_quota = self._quota.tight
        if is_near_quota and not is_exempt_from_quota:
            grants = self._quota.admit(grants, lambda _: LEASE_BYTES)  # fails those that do not fit
        if not self._auth.table.enabled:
            grants = self._admit_to_total_limit(grants)
        if grants:
            self._propose(grants, partial(self._grant_proposal, is_exempt_from_quota=is_exempt_from_quota))

    def _admit_to_total_limit(self, grants: Grants) -> Grants:
        """Return the grants that fit under LEASES_MAX, and fail the others."""
        room = max(LEASES_MAX - len(self._all_leases), 0)
        for call, _ in grants[room:]:
            call.fail(TOO_MANY_REQUESTS)
        return grants[:room]

    def _grant_proposal(self, call: Call, request: LeaseGrantRequest, is_exempt_from_quota: bool) -> Proposal:
        """Build the proposal, and count it against the user's share if shares apply. Raises KvError."""
        raw = self._with_minimum_ttl(call, request)
        tag = idempotency_tag_of(call, bytes([Op.LEASE_GRANT]), call.request)
        who = self._auth.identify(call)
        done: OnResult = partial(self._writes.respond, call)
        if self._auth.table.enabled and len(self._all_leases) >= self._sharing_threshold:
            done = self._reserve_share(who.user, respond=done)
        request_id = WORKER_LEASE if is_exempt_from_quota else ""  # this id tells apply of the exemption
        return Proposal(Op.LEASE_GRANT, raw, done, who.user, who.revision, request_id, tag=tag)

    def _reserve_share(self, user: str, respond: OnResult) -> OnResult:
        """Reserve one lease of the user's share, or raise KvError if that share is used up.

        Returns a callback that settles the reservation, and then responds.
        """
        self._shares.reserve(user, self._sharing_threshold)
        return partial(self._shares.granted, user, respond)

    def _with_minimum_ttl(self, call: Call, request: LeaseGrantRequest) -> bytes:
        """Encode the request with at least the minimum TTL. That is this member's setting, so apply cannot use it."""
        if self._leases.ttl_min <= request.TTL:
            return call.request
        request.TTL = self._leases.ttl_min
        return request.SerializeToString()

    @property
    def _sharing_threshold(self) -> int:
        """The total number of leases at which each user becomes limited to a share of that total.

        Prefix quotas do not count leases. Where there are such quotas, leases therefore get only a part of the store.
        """
        quota_bytes = self._quota.flag  # the value of --quota-backend-bytes
        if not self._replica.store.quotas.prefixes or quota_bytes <= 0:
            return LEASES_MAX
        bytes_for_leases = quota_bytes // QUOTA_DIVISOR
        return min(LEASES_MAX, bytes_for_leases // LEASE_BYTES)

    def revoke(self, calls: list[Call]) -> None:
        self._propose(parsed(calls, LeaseRevokeRequest.FromString), self._revoke_proposal)

    def _revoke_proposal(self, call: Call, request: LeaseRevokeRequest) -> Proposal:
        # The request is encoded anew, so that a client cannot set fields that are reserved for the leader.
        raw = LeaseRevoke(ids=[request.ID]).SerializeToString()
        tag = idempotency_tag_of(call, bytes([Op.LEASE_REVOKE]), call.request)
        who = self._auth.identify(call)
        done = partial(self._writes.respond, call)
        return Proposal(Op.LEASE_REVOKE, raw, done, who.user, who.revision, tag=tag)

    def _propose(self, requests: list[tuple[Call, Any]], build_proposal: Callable[[Call, Any], Proposal]) -> None:
        proposals = []
        for call, request in requests:
            try:
                proposals.append(build_proposal(call, request))
            except KvError as error:
                call.fail(error)
        self._replica.propose(proposals)
