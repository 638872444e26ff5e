"""Takes the writes of the KV and Keys services from a client's call to the log, and responds with their results.

    validate --> storage quota --> limits (write_limits.py) --> propose --> respond

The log has one type of request, KeysOp, for all methods of the Keys service. So their requests are wrapped in a field
of KeysOp, whose protobuf tag is passed as `keys_field`. It is empty for the KV service.
"""

from functools import partial
from typing import Any, Final, final

from google.protobuf.message import DecodeError

from kvstore import errors
from kvstore.auth.table import NOBODY
from kvstore.common.transactions import AnyTxn, txn_of
from kvstore.errors import Code, KvError
from kvstore.pb.keys_pb2 import KeysOp
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, TxnRequest
from kvstore.rpc.server.base import Call
from kvstore.store.access import Auth
from kvstore.store.background import Background
from kvstore.store.replica import Replica
from kvstore.store.requests.idempotency_tags import idempotency_tag_of
from kvstore.store.requests.proposal import Proposal
from kvstore.store.services.write_limits import WriteLimits
from kvstore.store.space.quota import Quota
from kvstore.store.state.applier import Result
from kvstore.store.state.checks import check_txn
from kvstore.store.state.command import Op
from kvstore.store.state.draining import only_progress
from kvstore.store.state.mvcc.encoding import field
from kvstore.store.state.space_cost import key_cost, txn_cost
from kvstore.store.state.txn.txn import is_read_only

REQUEST_ID: Final = "request-id"  # metadata with which a client can name a change; the history keeps it
REQUEST_ID_LENGTH_MAX: Final = 128
REQUEST_ID_TOO_LONG: Final = KvError(
    Code.INVALID_ARGUMENT, f"etcdserver: request-id must be text of at most {REQUEST_ID_LENGTH_MAX} characters"
)

_REQUEST_TYPES: Final[dict[Op, Any]] = {
    Op.PUT: PutRequest,
    Op.DELETE_RANGE: DeleteRangeRequest,
    Op.TXN: TxnRequest,
    Op.KEYS: KeysOp,
}


@final
class _ValidWrite:
    __slots__ = ("call", "is_costly", "txn")

    def __init__(self, call: Call, txn: AnyTxn, is_costly: bool) -> None:
        self.call = call
        self.txn = txn
        self.is_costly = is_costly  # it may read much, so its cost must be measured first


@final
class Writes:
    """Handles the calls of one method in batches. A call that is refused fails alone."""

    def __init__(self, replica: Replica, auth: Auth, quota: Quota, background: Background) -> None:
        self._replica = replica
        self._auth = auth
        self._quota = quota
        self._headers = replica.headers
        self.limits = WriteLimits(replica, auth, background)

    def check_and_propose(self, op: Op, calls: list[Call], keys_field: bytes = b"") -> list[tuple[Call, Any]]:
        """Validate the calls and propose their writes. Read-only txns are returned, for the caller to serve."""
        reads: list[tuple[Call, Any]] = []
        writes: list[_ValidWrite] = []
        for call in calls:
            try:
                raw = field(keys_field, call.request) if keys_field else call.request
                request = _REQUEST_TYPES[op].FromString(raw)
                txn = txn_of(request)  # any other write is checked as a txn with one operation
                assert txn is not None

                # --max-txn-ops applies only to what the client has sent as a txn.
                is_explicit_txn = op is Op.TXN or (op is Op.KEYS and request.HasField("request_txn"))
                max_ops = self._replica.config.max_txn_ops if is_explicit_txn else None
                is_costly = check_txn(txn, max_ops)  # raises if the txn is invalid, and tells whether it may read much
            except DecodeError:
                call.fail(errors.MALFORMED)
            except KvError as error:
                call.fail(error)
            else:
                if is_explicit_txn and is_read_only(txn):
                    reads.append((call, txn))
                else:
                    writes.append(_ValidWrite(call, txn, is_costly))

        if self._quota.tight:  # the store is close to its quota
            writes = self._admit_to_quota(writes)
        self._propose_within_limits(op, writes, keys_field)
        return reads

    def _admit_to_quota(self, writes: list[_ValidWrite]) -> list[_ValidWrite]:
        """Return the writes that fit the storage quota, and fail the others."""
        quota = self._quota
        fitting = []
        for write in writes:
            if not self._stores_subscriber_progress(write.txn):
                admitted = quota.admit([(write.call, write.txn)], key_cost)  # fails the calls that it does not return
                if admitted:
                    fitting.append(write)
            elif quota.can_drain:  # so that subscribers can drain a full store, they may exceed its quota by a margin
                fitting.append(write)
            else:
                write.call.fail(errors.NO_SPACE)
        return fitting

    def _stores_subscriber_progress(self, txn: AnyTxn) -> bool:
        """Whether the txn needs space, but only for a subscriber's offset, lock or attempt counter."""
        store = self._replica.store
        needs_space = txn_cost(txn) > 0
        return needs_space and only_progress(store.quotas, store.feature_level, txn)

    def _propose_within_limits(self, op: Op, writes: list[_ValidWrite], keys_field: bytes) -> None:
        """Propose the cheap writes together. Each costly one follows alone, once its cost has been measured."""
        cheap_calls = []
        for write in writes:
            if not self.limits.check_or_fail(write.call, [write.txn]):
                continue
            if write.is_costly:
                propose = partial(self.propose, op, [write.call], keys_field)
                self.limits.propose_if_affordable(write.call, [write.txn], propose)
            else:
                cheap_calls.append(write.call)
        self.propose(op, cheap_calls, keys_field)

    def propose(self, op: Op, calls: list[Call], keys_field: bytes = b"") -> None:
        """Propose valid calls, and respond with their results."""
        proposals = []
        method = bytes([op]) + keys_field  # so that equal requests to two methods get different idempotency tags
        has_auth = self._auth.is_on
        respond = self.respond
        for call in calls:
            try:
                request_id = request_id_of(call)
                tag = idempotency_tag_of(call, method, call.request)
                who = self._auth.identify(call) if has_auth else NOBODY
            except KvError as error:
                call.fail(error)
                continue
            raw = field(keys_field, call.request) if keys_field else call.request
            done = partial(respond, call)
            proposals.append(Proposal(op, raw, done, who.user, who.revision, request_id, tag))
        if proposals:
            self._replica.propose(proposals)

    def respond(self, call: Call, result: Result) -> None:
        if isinstance(result, KvError):
            call.fail(result)
        else:
            call.reply(self._headers.encode(result.revision) + result.body)


def request_id_of(call: Call) -> str:
    """Return the request id that the client has given to the change, or "". Raises KvError."""
    request_id = call.text(REQUEST_ID)
    if len(request_id) > REQUEST_ID_LENGTH_MAX:
        raise REQUEST_ID_TOO_LONG.fresh()
    return request_id
