"""Admits new members that were started with --join.

    new member --Join--> any member --Join--> the leader --Members--> the new member's peer URLs
               <- its ID, the cluster ID, the members <- adds it as a learner <- its ticket

The leader calls back first, so a wrong address is refused with a reason instead of becoming an unreachable member. A
new member that repeats its request gets the same ID until it has started.

If clients must authenticate, new members must too, since a member sees every key. They present either a certificate,
which the peer port verifies, or the token of an invitation. The state holds only the token's hash, so that every leader
can check it. The token determines the new member's ID. IDs are never reused, so a token works only once.

A *ticket* is a random text in the join request. The new member also returns it when it is called back, which proves
that the URL leads to the same process.
"""

import secrets
from typing import Final, final

import structlog
from google.protobuf.message import DecodeError

from kvstore.common.urls import is_secure
from kvstore.errors import NO_LEADER, NOT_LEADER, TOO_MANY_REQUESTS, Code, KvError
from kvstore.pb.command_pb2 import Invitation
from kvstore.pb.peer_pb2 import JoinRequest, JoinResponse, MemberView
from kvstore.store.membership.leader_calls import JOIN, LeaderCalls, ask_members, parse_request
from kvstore.store.membership.member_views import supported_level
from kvstore.store.membership.membership import Membership
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from kvstore.store.state.checks import good_peer_urls
from kvstore.store.state.cluster.members import token_hash
from kvstore.store.state.command import Op
from raft.transport.grpc import GrpcTransport

log = structlog.get_logger(__name__)

CALL_BACK_SECONDS: Final = 2.0  # the timeout for each of the new member's URLs
URLS_MAX: Final = 4
WAITING_MAX: Final = 16  # maximum number of concurrent join requests
INVITED_SECONDS: Final = 3600  # how long an invitation is valid by default
INVITED_SECONDS_MAX: Final = 30 * 86400
INVITED_MAX: Final = 1000  # maximum number of open invitations


@final
class Admission:
    """Serves join requests, and issues invitations."""

    def __init__(
        self,
        replica: Replica,
        calls: LeaderCalls,
        peers: Peers,
        membership: Membership,
        transport: GrpcTransport,
    ) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._membership = membership
        self._transport = transport
        self._waiting = 0
        calls.methods[JOIN] = self.answer

    async def answer(self, raw: bytes) -> bytes:
        """Serve the RPC Join, which comes from a new member or is forwarded by the member that it contacted."""
        replica = self._replica
        request = parse_request(JoinRequest, raw)
        urls = good_peer_urls(request.peer_urls)
        if not request.token and self._clients_must_authenticate():
            self._require_peer_certificate()
        if len(urls) > URLS_MAX:
            raise _refused(f"a member can have at most {URLS_MAX} peer URLs, not {len(urls)}")
        if not replica.leads:
            return await self._forward(request)

        if self._waiting >= WAITING_MAX:
            raise TOO_MANY_REQUESTS.fresh()
        self._waiting += 1
        try:
            for url in urls:
                await self._call_back(url, request.ticket)
            member_id = await self._membership.joins.admit(urls, request.token)
        finally:
            self._waiting -= 1
        log.info("admitted a new member", name=request.name, member=f"{member_id:x}", peer_urls=urls)
        return JoinResponse(member_id=member_id, view=self._peers.view()).SerializeToString()

    async def invite(self, seconds: int) -> str:
        """Return a token that lets one new member join within `seconds` (0: INVITED_SECONDS). Raises KvError."""
        publish = self._peers.publication()  # an invitation enters the log as part of a MemberPublish
        if not 0 <= seconds <= INVITED_SECONDS_MAX:
            raise _refused(f"an invitation can be valid for at most {INVITED_SECONDS_MAX // 86400} days")
        now = self._replica.agreed_time() // 1_000_000_000
        open_invitations = [until for until in self._replica.cluster.invitations().values() if until > now]
        if len(open_invitations) >= INVITED_MAX:
            raise _refused(f"{INVITED_MAX} invitations are open; wait until one expires")

        token = secrets.token_hex(24)
        invitation = Invitation(hash=token_hash(token), until=now + (seconds or INVITED_SECONDS), made=now)
        publish.invitation.CopyFrom(invitation)
        await self._replica.propose_one(Op.MEMBER_PUBLISH, publish.SerializeToString())
        return token

    def _clients_must_authenticate(self) -> bool:
        if self._replica.store.auth.enabled:
            return True
        tls = self._replica.config.client_tls
        return tls is not None and tls.client_auth

    def _require_peer_certificate(self) -> None:
        """Refuse a new member without a token, unless the peer port has verified its certificate."""
        config = self._replica.config
        tls = config.peer_tls
        if tls is None or not tls.client_auth or not all(map(is_secure, config.listen_peer_urls)):
            raise _refused(
                "clients must authenticate, so a new member must present a certificate or a token too; "
                "`kvctl member invite` prints a token for its --join-token"
            )

    async def _forward(self, request: JoinRequest) -> bytes:
        # A request is forwarded only once, so that members which disagree about the leader cannot pass it back and
        # forth.
        if request.forwarded:
            raise NOT_LEADER.fresh()
        request.forwarded = True
        try:
            return await self._calls.call(JOIN, request.SerializeToString(), self._replica.config.request_timeout)
        except KvError as error:
            if error.code is Code.UNIMPLEMENTED:
                # The process at the leader's address is waiting to join, so the leader has lost its data.
                raise NO_LEADER.fresh() from None
            raise

    async def _call_back(self, url: str, ticket: str) -> None:
        """Check that the new member responds at `url`, and supports the cluster's feature level. Raises KvError."""
        try:
            view = MemberView.FromString(await ask_members(url, CALL_BACK_SECONDS, self._transport.channel_factory))
        except (KvError, DecodeError) as error:
            reason = error.message if isinstance(error, KvError) else str(error)
            leader = self._peers.name_of(self._replica.member_id)
            raise _refused(
                f"the leader {leader} cannot reach the new member at {url}; correct its "
                f"--initial-advertise-peer-urls, --listen-peer-urls or the firewall ({reason})"
            ) from None

        if view.cluster_id:  # a process that waits to join has no cluster id
            is_own = view.cluster_id == self._replica.cluster_id
            cluster = "this cluster" if is_own else f"another cluster, {view.cluster_id:x}"
            raise _refused(
                f"{url} is the address of a member of {cluster}, not of the new one; "
                "correct its --initial-advertise-peer-urls"
            )
        if not ticket or view.ticket != ticket:
            raise _refused(f"{url} is the address of another new member; correct --initial-advertise-peer-urls")

        level = self._replica.store.feature_level
        if supported_level(view) < level:
            raise _refused(
                f"the cluster is at feature level {level}, which the new member's release does not support; "
                "upgrade the new member"
            )


def _refused(reason: str) -> KvError:
    return KvError(Code.FAILED_PRECONDITION, f"kvstore: {reason}")
