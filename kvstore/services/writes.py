"""Admits every transaction to the log, whichever service has received it (common/transactions.py).

    validate --> storage quota --> --max-delete-keys --> measure, if it may read much --> feature level --> propose

The checks of the quota, of deleted keys and of cost use this member's current state, which may have changed by the time
of apply. They only make a request fail early. Apply enforces its own limits (mvcc/entry_cost.py).
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, final

from google.protobuf.message import DecodeError

from kvstore import errors
from kvstore.auth.requests import refuse_txn
from kvstore.auth.table import NOBODY
from kvstore.common.key_ranges import range_bounds
from kvstore.common.transactions import AnyTxn, all_ops, keeps_ttl, txn_of
from kvstore.errors import Code, KvError
from kvstore.mvcc.encoding import field
from kvstore.mvcc.entry_cost import EntryCost
from kvstore.mvcc.reads.meter import Meter
from kvstore.pb.keys_pb2 import KeysOp
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, TxnRequest
from kvstore.rpc.server.base import Call
from kvstore.server.background import Background
from kvstore.server.requests.idempotency_tags import idempotency_tag_of
from kvstore.server.requests.proposal import Proposal
from kvstore.server.server import KvServer
from kvstore.server.space.demand import key_cost
from kvstore.services.calls import fail_on_error
from kvstore.state.applier import Result
from kvstore.state.checks import check_txn
from kvstore.state.command import Op
from kvstore.state.draining import only_progress
from kvstore.state.space_cost import txn_cost
from kvstore.state.txn import is_read_only, measure_txn

MEASURED_MAX: Final = 16  # maximum number of concurrent cost measurements; each holds a view and uses loop time
CHUNK: Final = 1024  # keys counted in one step
REQUEST_ID: Final = "request-id"  # metadata with which a client can name a change; the history keeps it
REQUEST_ID_LENGTH_MAX: Final = 128
REQUEST_ID_TOO_LONG: Final = KvError(
    Code.INVALID_ARGUMENT, f"etcdserver: request-id must be text of at most {REQUEST_ID_LENGTH_MAX} characters"
)
TTL_AND_KEEP: Final = KvError(Code.INVALID_ARGUMENT, "kvstore: give either ttl_ms or keep_ttl")

_REQUEST_TYPES: Final[dict[Op, Any]] = {
    Op.PUT: PutRequest,
    Op.DELETE_RANGE: DeleteRangeRequest,
    Op.TXN: TxnRequest,
    Op.KEYS: KeysOp,
}


@final
class Writes:
    def __init__(self, server: KvServer, background: Background) -> None:
        self._server = server
        self._headers = server.headers
        self._background = background
        self._measuring_slots = asyncio.Semaphore(MEASURED_MAX)

    def write(self, op: Op, calls: list[Call], field_tag: bytes = b"") -> list[tuple[Call, Any]]:
        """Handle calls of the KV and Keys services. Returns the valid read-only txns, which need no log entry.

        `field_tag` is the protobuf tag of the KeysOp field in which to wrap each request. The KV service has none.
        """
        reads: list[tuple[Call, Any]] = []
        writes: list[tuple[Call, AnyTxn, bool]] = []  # the flag says whether the txn is costly
        for call in calls:
            try:
                raw = field(field_tag, call.request) if field_tag else call.request
                request = _REQUEST_TYPES[op].FromString(raw)
                txn = txn_of(request)  # any other write is checked as a txn with one operation
                assert txn is not None
                is_explicit_txn = request.HasField("request_txn") if op is Op.KEYS else op is Op.TXN
                max_ops = self._server.config.max_txn_ops if is_explicit_txn else None
                is_costly = check_txn(txn, max_ops)
            except DecodeError:
                call.fail(errors.MALFORMED)
            except KvError as error:
                call.fail(error)
            else:
                if is_explicit_txn and is_read_only(txn):
                    reads.append((call, txn))
                else:
                    writes.append((call, txn, is_costly))

        if self._server.quota.tight:  # the store is close to its quota
            writes = [(call, txn, is_costly) for call, txn, is_costly in writes if self._admit_to_quota(call, txn)]
        admitted = []
        for call, txn, is_costly in writes:
            propose_later = partial(self.propose, op, [call], field_tag)
            if self.admit(call, [txn], is_costly, propose_later):
                admitted.append(call)
        self.propose(op, admitted, field_tag)
        return reads

    def _admit_to_quota(self, call: Call, txn: AnyTxn) -> bool:
        """Check the storage quota, and refuse the call if the txn does not fit.

        Apply accepts a subscriber's progress even in a full store, so this check is the only limit on such writes.
        """
        store = self._server.store
        quota = self._server.quota
        is_subscriber_progress = txn_cost(txn) > 0 and only_progress(store.quotas, store.feature_level, txn)
        if not is_subscriber_progress:
            # `admit` fails the calls that do not fit, and returns the others.
            return bool(quota.admit([(call, txn)], key_cost))
        if quota.can_drain:
            return True
        call.fail(errors.NO_SPACE)
        return False

    def admit(self, call: Call, txns: Sequence[AnyTxn], is_costly: bool, propose_later: Callable[[], None]) -> bool:
        """Return whether a call with these valid txns may be proposed at once.

        If not, the call is either refused, or measured in the background and then proposed through `propose_later`.

        is_costly: whether a txn may read much. Its cost is then measured first, on the current state.
        """
        try:
            for txn in txns:
                if self._server.config.max_delete_keys:
                    self._check_deletes(call, txn)
                if keeps_ttl(txn):
                    _check_kept_ttls(txn)
        except KvError as error:
            call.fail(error)
            return False
        if not is_costly:
            return True
        self._background.start(self._measure_and_propose(call, txns, propose_later))
        return False

    def propose(self, op: Op, calls: list[Call], field_tag: bytes = b"") -> None:
        """Propose valid calls, and respond with their results. `field_tag` is as for `write`."""
        proposals = []
        method = bytes([op]) + field_tag  # so that equal requests to two methods get different idempotency tags
        auth = self._server.auth if self._server.store.auth.enabled else None
        user = NOBODY.user
        auth_revision = NOBODY.revision
        respond = self.respond
        for call in calls:
            try:
                request_id = request_id_of(call)
                tag = idempotency_tag_of(call, method, call.request)
                if auth is not None:
                    who = auth.identify(call)
                    user = who.user
                    auth_revision = who.revision
            except KvError as error:
                call.fail(error)
                continue
            raw = field(field_tag, call.request) if field_tag else call.request
            proposals.append(Proposal(op, raw, partial(respond, call), user, auth_revision, request_id, tag))
        if proposals:
            self._server.propose(proposals)

    def respond(self, call: Call, result: Result) -> None:
        if isinstance(result, KvError):
            call.fail(result)
        else:
            call.reply(self._headers.encode(result.revision) + result.body)

    def _is_permitted(self, call: Call, txn: AnyTxn) -> bool:
        """Whether the caller may run the txn. Raises KvError.

        Size checks must be skipped for unauthorised callers, since the errors would reveal the number or size of keys.
        """
        table = self._server.store.auth
        return not table.enabled or refuse_txn(table, self._server.auth.identify(call), txn) is None

    def _check_deletes(self, call: Call, txn: AnyTxn) -> None:
        """Enforce --max-delete-keys. Apply cannot enforce it, because settings may differ between members."""
        keys_max = self._server.config.max_delete_keys
        deletes = [op.request_delete_range for op in all_ops(txn) if op.request_delete_range.range_end]
        if not deletes or not self._is_permitted(call, txn):
            return
        for delete in deletes:
            scan = self._server.store.scan_latest(*range_bounds(delete.key, delete.range_end))
            count = 0
            while count <= keys_max and not scan.done:
                count += scan.count(CHUNK)
            if count > keys_max:
                raise KvError(
                    Code.FAILED_PRECONDITION,
                    f"{errors.DELETE_TOO_LARGE}{keys_max} keys (--max-delete-keys), because it blocks other "
                    "writes; delete in chunks, as `kvctl del --chunk-size` does",
                )

    async def _measure_and_propose(
        self, call: Call, costly: Sequence[AnyTxn], propose_later: Callable[[], None]
    ) -> None:
        with fail_on_error(call, "could not measure a transaction"):
            async with self._measuring_slots:
                permitted = [txn for txn in costly if not call.cancelled and self._is_permitted(call, txn)]
                await self._measure(permitted)
            if not call.cancelled:
                propose_later()

    async def _measure(self, txns: Sequence[AnyTxn]) -> None:
        """Raise KvError if the txns would cost too much in apply on the current state."""
        store = self._server.store
        cost = EntryCost()
        try:
            with store.view() as view, Meter(store.responses, cost.ranges) as meter:
                for txn in txns:
                    await measure_txn(view, txn, cost, meter)
        except KvError as error:
            if error == errors.RESPONSE_MEMORY_FULL or error.message.startswith(errors.NOT_APPLIED):
                raise
            # Tell the client that nothing was written, unless the error says so already.
            raise errors.not_applied(error.message.removeprefix("kvstore: ")) from None


def _check_kept_ttls(txn: AnyTxn) -> None:
    """Refuse a put that has both keep_ttl and ttl_ms.

    This check cannot be in apply: older members accept such a put, and all members must get the same result.
    """
    puts = [op.request_put for op in all_ops(txn) if isinstance(op, KeysOp)]
    if any(put.keep_ttl and put.ttl_ms for put in puts):
        raise TTL_AND_KEEP.fresh()


def request_id_of(call: Call) -> str:
    """Return the request id that the client has given to the change, or "". Raises KvError."""
    request_id = call.text(REQUEST_ID)
    if len(request_id) > REQUEST_ID_LENGTH_MAX:
        raise REQUEST_ID_TOO_LONG.fresh()
    return request_id
