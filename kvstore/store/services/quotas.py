"""kvstore.v1.Quotas: sets, lists and removes the quotas of prefixes and users, and the limits of topics."""

from typing import Any

from kvstore.auth.table import AuthTable, Identity
from kvstore.common.topics import topic_key
from kvstore.errors import Code, KvError
from kvstore.member.server import KvServer
from kvstore.pb import quota_pb2 as pb
from kvstore.pb.quota_pb2_grpc import QuotasServicer
from kvstore.rpc.server.generated import ContextCaller
from kvstore.store.requests.idempotency_tags import idempotency_tag_of
from kvstore.store.services.permissions import check, identify
from kvstore.store.state.command import Op
from kvstore.store.state.prefix_quotas import prefix_bounds


class QuotaService(QuotasServicer):
    def __init__(self, server: KvServer) -> None:
        self._server = server

    async def List(self, request: pb.ListQuotasRequest, context: Any) -> pb.ListQuotasResponse:
        server = self._server
        await server.linearizable()
        table = server.auth.table
        who = identify(server, context)
        check(table.refuse_stale(who))

        users = server.user_quotas.usage()
        if table.refuse_root(who) is not None:  # a user other than root sees only the quota that applies to them
            own = server.user_quotas.quota_of(who.user)
            users = [quota for quota in users if own is not None and quota.user == own.user]

        quotas = server.store.quotas
        prefixes = [prefix for prefix in sorted(quotas.prefixes) if _may_see(table, who, prefix)]
        return pb.ListQuotasResponse(
            header=server.header_message(server.store.current_revision),
            prefixes=[quotas.prefixes[prefix] for prefix in prefixes],
            refusals=[quotas.refusals.get(prefix, 0) for prefix in prefixes],
            users=users,
            topics=[limits for limits in server.store.history.topics if _may_see(table, who, topic_key(limits.topic))],
            cluster=server.agreed_limits(),
        )

    async def Set(self, request: pb.SetQuotaRequest, context: Any) -> pb.SetQuotaResponse:
        if request.lower_cluster_limits and request.WhichOneof("quota"):
            raise KvError(Code.INVALID_ARGUMENT, "kvstore: lower_cluster_limits cannot be combined with a quota")
        return pb.SetQuotaResponse.FromString(await self._propose(pb.QuotaCommand(set=request), context))

    async def Remove(self, request: pb.RemoveQuotaRequest, context: Any) -> pb.RemoveQuotaResponse:
        return pb.RemoveQuotaResponse.FromString(await self._propose(pb.QuotaCommand(remove=request), context))

    async def _propose(self, command: pb.QuotaCommand, context: Any) -> bytes:
        """Propose the command, and return the encoded response. Raises KvError."""
        who = identify(self._server, context)
        raw = command.SerializeToString()
        tag = idempotency_tag_of(ContextCaller(context), bytes([Op.QUOTA]), raw)
        if command.set.lower_cluster_limits:
            await self._server.linearizable()  # for the current permissions and members
            check(self._server.auth.table.refuse_root(who))
            raw = (await self._server.limits.lowering_command()).SerializeToString()
        result = await self._server.propose_one(Op.QUOTA, raw, who.user, who.revision, tag=tag)
        return self._server.header(result.revision) + result.body


def _may_see(table: AuthTable, who: Identity, prefix: bytes) -> bool:
    """Whether the user may see a prefix's quota.

    That needs read or write access to the whole prefix, because the usage reveals something about all of its keys.
    """
    low, high = prefix_bounds(prefix)
    # In etcd's ranges, a zero byte stands for an open bound at either side.
    key = low or b"\0"
    range_end = high or b"\0"
    return table.refuse_read(who, key, range_end) is None or table.refuse_write(who, key, range_end) is None
