"""etcdserverpb.KV. The RPC server delivers calls in lists, and responses are bytes.

Each request is validated, but goes to the log as the bytes that the client sent. A response is the member's header
followed by a body that apply or the store has already encoded.

    Put, DeleteRange, Txn, Compact -> writes.py proposes the whole list   -> header + body of the result
    Range, Txn of ranges only      -> one read barrier for the whole list -> header + body from the store
        serializable               -> at once, from this member's current state
        with max-staleness         -> at once if this member is recent enough, else after a barrier

A *read barrier* waits until this member has applied all that the leader had committed when the read arrived.

This module decides when a read may be served, and reads/ serves it. The revision in the header of a read is
that of the state that was read, not the requested one.
"""

import asyncio
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from kvstore.common.histogram import REQUESTS, Histogram
from kvstore.errors import NOT_SUPPORTED_FOR_LEARNER, Code, KvError
from kvstore.pb.rpc_pb2 import CompactionRequest, PutRequest, RangeRequest, TxnRequest
from kvstore.rpc.server.base import Call
from kvstore.rpc.server.interface import RpcServer
from kvstore.rpc.server.waiting.room import WaitingRoom
from kvstore.store.access import Auth
from kvstore.store.background import Background
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from kvstore.store.requests.idempotency_tags import idempotency_tag_of
from kvstore.store.services.calls import parsed
from kvstore.store.services.permissions import is_only_learner
from kvstore.store.services.reads.read_requests import Reads
from kvstore.store.services.reads.small_reads import SmallReads
from kvstore.store.services.writes import Writes, request_id_of
from kvstore.store.space.quota import Quota
from kvstore.store.state.checks import check_range
from kvstore.store.state.command import Op

COMPACTION_POLL_SECONDS: Final = 0.02

# The metadata key with which a client sets how stale a read may be. Servers that ignore it read linearizably.
MAX_STALENESS: Final = "max-staleness-ms"
MAX_STALENESS_DIGITS: Final = 12
BAD_STALENESS: Final = KvError(
    Code.INVALID_ARGUMENT, f"kvstore: {MAX_STALENESS} must be a whole number of up to {MAX_STALENESS_DIGITS} digits"
)
TOO_STALE: Final = KvError(
    Code.UNAVAILABLE, f"kvstore: this member does not reach the leader, and may lack more than {MAX_STALENESS} allows"
)

# A plain get is recognised from its raw bytes, since parsing it would take longer than reading the key:
#
#     0A    03       66 6F 6F   38 01
#     tag   length   "foo"      serializable (optional)
_KEY_TAG: Final = 0x0A
_LENGTH_AT: Final = 1
_KEY_START: Final = 2
_SHORT_KEY_MAX: Final = 127  # a greater length takes several bytes
_SERIALIZABLE: Final = RangeRequest(serializable=True).SerializeToString()


def is_serializable(request: TxnRequest) -> bool:
    """Whether the txn asks to be served without a read barrier. Unlike in etcd, an empty txn needs the barrier."""
    ops = [*request.success, *request.failure]
    return bool(ops) and all(op.request_range.serializable for op in ops)


def _is_plain_put(raw: bytes) -> bool:
    """Whether the bytes are a valid put that keeps neither the value nor the lease of its key."""
    try:
        put = PutRequest.FromString(raw)
    except DecodeError:
        return False
    return bool(put.key) and not put.ignore_value and not put.ignore_lease


def _side_lane_of(message: type[RangeRequest] | type[TxnRequest], call: Call) -> str:
    """A read that accepts stale data needs no leader, so it must not wait for its turn behind the calls that do."""
    try:
        request = message.FromString(call.request)
    except DecodeError:
        return ""
    is_local = is_serializable(request) if isinstance(request, TxnRequest) else request.serializable
    if is_local:
        return "serializable"
    return MAX_STALENESS if call.text(MAX_STALENESS) else ""


class KvService:
    def __init__(
        self,
        replica: Replica,
        auth: Auth,
        peers: Peers,
        quota: Quota,
        waiting_room: WaitingRoom,
        writes: Writes,
        background: Background,
    ) -> None:
        self._replica = replica
        self._auth = auth
        self._peers = peers
        self._quota = quota
        self._waiting_room = waiting_room
        self._writes = writes
        self._reads = SmallReads(replica, auth, waiting_room, background)
        self._background = background

    def register(self, rpc: RpcServer) -> None:
        rpc.add_calls("/etcdserverpb.KV/Range", self.range)
        rpc.add_calls("/etcdserverpb.KV/Put", self.put)
        rpc.add_calls("/etcdserverpb.KV/DeleteRange", self.delete_range)
        rpc.add_calls("/etcdserverpb.KV/Txn", self.txn)
        rpc.add_calls("/etcdserverpb.KV/Compact", self.compact)
        side_lane_of = self._waiting_room.side_lane_of
        side_lane_of["/etcdserverpb.KV/Range"] = partial(_side_lane_of, RangeRequest)
        side_lane_of["/etcdserverpb.KV/Txn"] = partial(_side_lane_of, TxnRequest)

    # Writes

    def put(self, calls: list[Call]) -> None:
        # The general checks take ten times as long, and can refuse a plain put only if the store is nearly full.
        if not self._quota.tight and all(_is_plain_put(call.request) for call in calls):
            self._writes.propose(Op.PUT, calls)
        else:
            self._writes.check_and_propose(Op.PUT, calls)

    def delete_range(self, calls: list[Call]) -> None:
        self._writes.check_and_propose(Op.DELETE_RANGE, calls)

    def compact(self, calls: list[Call]) -> None:
        logical: list[Call] = []
        for call, request in parsed(calls, CompactionRequest.FromString):
            if request.physical:
                self._background.start(self._compact_physically(call))
            else:
                logical.append(call)
        self._writes.propose(Op.COMPACTION, logical)

    async def _compact_physically(self, call: Call) -> None:
        """Compact, and respond once this member has deleted the pruned history."""
        try:
            who = self._auth.identify(call)
            tag = idempotency_tag_of(call, bytes([Op.COMPACTION]), call.request)
            result = await self._replica.propose_one(
                Op.COMPACTION, call.request, who.user, who.revision, request_id=request_id_of(call), tag=tag
            )
            call.leave_place()
            target = self._replica.store.horizon
            while not self._replica.compactor.has_deleted(target) and not call.cancelled:  # noqa: ASYNC110
                await asyncio.sleep(COMPACTION_POLL_SECONDS)
        except KvError as error:
            call.fail(error.with_traceback(None))
        else:
            call.reply(self._replica.header(result.revision) + result.body)

    def txn(self, calls: list[Call]) -> None:
        local: Reads = []
        linearizable: Reads = []
        read_only_txns = self._writes.check_and_propose(Op.TXN, calls)
        for call, request in read_only_txns:
            if is_serializable(request):
                local.append((call, request))
            else:
                linearizable.append((call, request))
        if local or linearizable:
            self._read(local, linearizable)

    # Reads

    def range(self, calls: list[Call]) -> None:
        """Sort the calls by whether they are serializable. A plain get is passed on as just its key."""
        local: Reads = []
        linearizable: Reads = []
        to_parse: list[Call] = []
        for call in calls:
            raw = call.request
            begins_with_key = len(raw) > _KEY_START and raw[0] == _KEY_TAG
            has_short_key = begins_with_key and 0 < raw[_LENGTH_AT] <= _SHORT_KEY_MAX
            if not has_short_key:
                to_parse.append(call)
                continue

            key_end = _KEY_START + raw[_LENGTH_AT]
            if key_end == len(raw):  # the request has nothing but the key
                linearizable.append((call, raw[_KEY_START:]))
            elif raw[key_end:] == _SERIALIZABLE:
                local.append((call, raw[_KEY_START:key_end]))
            else:
                to_parse.append(call)

        for call, request in parsed(to_parse, RangeRequest.FromString, check_range):
            if request.serializable:
                local.append((call, request))
            else:
                linearizable.append((call, request))
        self._read(local, linearizable)

    def _read(self, local: Reads, linearizable: Reads) -> None:
        """Serve `local` at once, and `linearizable` after a read barrier.

        A read whose MAX_STALENESS this member meets needs no barrier, and is appended to `local`.
        """
        arrived = Histogram.now()
        replica = self._replica
        refuses_linearizable = is_only_learner(replica, self._peers)  # as in etcd
        waiting: Reads = []
        for read in linearizable:
            call, _ = read
            bound_text = call.text(MAX_STALENESS)
            if not bound_text:
                if refuses_linearizable:
                    call.fail(NOT_SUPPORTED_FOR_LEARNER)
                else:
                    waiting.append(read)
                continue

            is_number = bound_text.isascii() and bound_text.isdecimal()
            if not is_number or len(bound_text) > MAX_STALENESS_DIGITS:
                call.fail(BAD_STALENESS)
                continue

            staleness_ms = replica.reads.staleness(replica.now()) * 1000
            if staleness_ms <= int(bound_text):
                local.append(read)
            elif not self._reaches_leader():
                call.fail(TOO_STALE)  # the barrier needs the leader, so fail at once
            else:
                waiting.append(read)

        if waiting:
            replica.when_linearizable(partial(self._read_after_barrier, waiting, arrived), len(waiting))
        if local:
            self._reads.serve(local, arrived)

    def _reaches_leader(self) -> bool:
        replica = self._replica
        return replica.leads or self._peers.connected_since(replica.leader_id) is not None

    def _read_after_barrier(self, reads: Reads, arrived: float, error: KvError | None) -> None:
        if error is None:
            self._reads.serve(reads, arrived)
            return
        for call, _ in reads:
            call.fail(error)

        # Record the latency of the failed calls of Range.
        ranges = [request for _, request in reads if not isinstance(request, TxnRequest)]
        succeeded = False
        REQUESTS["RANGE", succeeded].observe(Histogram.now() - arrived, len(ranges))
