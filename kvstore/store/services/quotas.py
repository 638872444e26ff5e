"""kvstore.v1.Quotas: sets, lists and removes the quotas of prefixes and users, and the limits of topics."""

from typing import Any

from kvstore.auth.table import AuthTable, Identity
from kvstore.common.queues.topics import topic_key
from kvstore.errors import Code, KvError
from kvstore.pb import quota_pb2 as pb
from kvstore.pb.quota_pb2_grpc import QuotasServicer
from kvstore.rpc.server.generated import ContextCaller
from kvstore.store.access import Auth
from kvstore.store.access.user_quotas import UserQuotas
from kvstore.store.replica import Replica
from kvstore.store.requests.idempotency_tags import idempotency_tag_of
from kvstore.store.services.permissions import check, identify
from kvstore.store.space.agreement import LimitAgreement
from kvstore.store.state.command import Op
from kvstore.store.state.prefix_quotas import prefix_bounds


class QuotaService(QuotasServicer):
    def __init__(self, replica: Replica, auth: Auth, limits: LimitAgreement, user_quotas: UserQuotas) -> None:
        self._replica = replica
        self._auth = auth
        self._limits = limits
        self._user_quotas = user_quotas

    async def List(self, request: pb.ListQuotasRequest, context: Any) -> pb.ListQuotasResponse:
        replica = self._replica
        await replica.linearizable()
        table = self._auth.table
        who = identify(self._auth, context)
        check(table.refuse_stale(who))

        users = self._user_quotas.usage()
        if table.refuse_root(who) is not None:  # a user other than root sees only the quota that applies to them
            own = self._user_quotas.quota_of(who.user)
            users = [quota for quota in users if own is not None and quota.user == own.user]

        quotas = replica.store.quotas
        prefixes = [prefix for prefix in sorted(quotas.prefixes) if _may_see(table, who, prefix)]
        return pb.ListQuotasResponse(
            header=replica.header_message(replica.store.current_revision),
            prefixes=[quotas.prefixes[prefix] for prefix in prefixes],
            refusals=[quotas.refusals.get(prefix, 0) for prefix in prefixes],
            users=users,
            topics=[limits for limits in replica.store.history.topics if _may_see(table, who, topic_key(limits.topic))],
            cluster=self._limits.agreed(),
        )

    async def Set(self, request: pb.SetQuotaRequest, context: Any) -> pb.SetQuotaResponse:
        if request.lower_cluster_limits and request.WhichOneof("quota"):
            raise KvError(Code.INVALID_ARGUMENT, "kvstore: lower_cluster_limits cannot be combined with a quota")
        return pb.SetQuotaResponse.FromString(await self._propose(pb.QuotaCommand(set=request), context))

    async def Remove(self, request: pb.RemoveQuotaRequest, context: Any) -> pb.RemoveQuotaResponse:
        return pb.RemoveQuotaResponse.FromString(await self._propose(pb.QuotaCommand(remove=request), context))

    async def _propose(self, command: pb.QuotaCommand, context: Any) -> bytes:
        """Propose the command, and return the encoded response. Raises KvError."""
        who = identify(self._auth, context)
        raw = command.SerializeToString()
        tag = idempotency_tag_of(ContextCaller(context), bytes([Op.QUOTA]), raw)
        if command.set.lower_cluster_limits:
            await self._replica.linearizable()  # for the current permissions and members
            check(self._auth.table.refuse_root(who))
            raw = (await self._limits.lowering_command()).SerializeToString()
        result = await self._replica.propose_one(Op.QUOTA, raw, who.user, who.revision, tag=tag)
        return self._replica.header(result.revision) + result.body


def _may_see(table: AuthTable, who: Identity, prefix: bytes) -> bool:
    """Whether the user may see a prefix's quota.

    That needs read or write access to the whole prefix, because the usage reveals something about all of its keys.
    """
    low, high = prefix_bounds(prefix)
    # In etcd's ranges, a zero byte stands for an open bound at either side.
    key = low or b"\0"
    range_end = high or b"\0"
    return table.refuse_read(who, key, range_end) is None or table.refuse_write(who, key, range_end) is None
