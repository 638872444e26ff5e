"""The limits that a member checks before it proposes a valid txn: on the keys that it deletes, and on its cost.

The checks use this member's current state, which may have changed by the time of apply. They only make a request fail
early. Apply enforces its own limits on the cost (mvcc/entry_cost.py).
"""

from collections.abc import Callable, Sequence
from typing import Final, final

from kvstore import errors
from kvstore.auth.requests import refuse_txn
from kvstore.common.key_ranges import range_bounds
from kvstore.common.transactions import AnyTxn, all_ops, keeps_ttl
from kvstore.errors import Code, KvError
from kvstore.pb.keys_pb2 import KeysOp
from kvstore.rpc.server.base import Call
from kvstore.store.access import Auth
from kvstore.store.background import Background
from kvstore.store.replica import Replica
from kvstore.store.services.calls import fail_on_error
from kvstore.store.state.mvcc.entry_cost import EntryCost
from kvstore.store.state.mvcc.reads.meter import Meter
from kvstore.store.state.txn.txn import measure_txn

CHUNK: Final = 1024  # keys counted in one step
TTL_AND_KEEP: Final = KvError(Code.INVALID_ARGUMENT, "kvstore: give either ttl_ms or keep_ttl")


@final
class WriteLimits:
    def __init__(self, replica: Replica, auth: Auth, background: Background) -> None:
        self._replica = replica
        self._auth = auth
        self._background = background

    def check_or_fail(self, call: Call, txns: Sequence[AnyTxn]) -> bool:
        """Make the checks that need no waiting. If one refuses a txn, fail the call and return False."""
        try:
            for txn in txns:
                if self._replica.config.max_delete_keys:
                    self._check_deletes(call, txn)
                if keeps_ttl(txn):
                    _check_kept_ttls(txn)
        except KvError as error:
            call.fail(error)
            return False
        return True

    def propose_if_affordable(self, call: Call, txns: Sequence[AnyTxn], propose: Callable[[], None]) -> None:
        """Measure the cost of txns that may read much, in the background. Then call `propose`, or fail the call."""
        self._background.start(self._measure_and_propose(call, txns, propose))

    async def _measure_and_propose(self, call: Call, costly: Sequence[AnyTxn], propose: Callable[[], None]) -> None:
        with fail_on_error(call, "could not measure a transaction"):
            permitted = [txn for txn in costly if not call.cancelled and self._is_permitted(call, txn)]
            await self._measure(permitted)
            if call.cancelled:
                call.leave_place()
            else:
                propose()

    async def _measure(self, txns: Sequence[AnyTxn]) -> None:
        """Raise KvError if the txns would cost too much in apply on the current state."""
        store = self._replica.store
        cost = EntryCost()
        try:
            with store.view() as view, Meter(store.responses, cost.ranges) as meter:
                for txn in txns:
                    await measure_txn(view, txn, cost, meter)
        except KvError as error:
            is_overload = error == errors.RESPONSE_MEMORY_FULL  # clients recognise this error by its text
            says_not_applied = error.message.startswith(errors.NOT_APPLIED)
            if is_overload or says_not_applied:
                raise
            # Tell the client that nothing was written.
            raise errors.not_applied(error.message.removeprefix("kvstore: ")) from None

    def _check_deletes(self, call: Call, txn: AnyTxn) -> None:
        """Enforce --max-delete-keys. Apply cannot enforce it, because settings may differ between members."""
        keys_max = self._replica.config.max_delete_keys
        deletes = [op.request_delete_range for op in all_ops(txn) if op.request_delete_range.range_end]
        if not deletes or not self._is_permitted(call, txn):
            return
        for delete in deletes:
            scan = self._replica.store.scan_latest(*range_bounds(delete.key, delete.range_end))
            count = 0
            while count <= keys_max and not scan.done:
                count += scan.count(CHUNK)
            if count > keys_max:
                raise KvError(
                    Code.FAILED_PRECONDITION,
                    f"{errors.DELETE_TOO_LARGE}{keys_max} keys (--max-delete-keys), because it blocks other "
                    "writes; delete in chunks, as `kvctl del --chunk-size` does",
                )

    def _is_permitted(self, call: Call, txn: AnyTxn) -> bool:
        """Whether the caller may run the txn. Raises KvError.

        Size checks must be skipped for unauthorised callers, since the errors would reveal the number or size of keys.
        """
        table = self._replica.store.auth
        return not table.enabled or refuse_txn(table, self._auth.identify(call), txn) is None


def _check_kept_ttls(txn: AnyTxn) -> None:
    """Refuse a put that has both keep_ttl and ttl_ms.

    This check cannot be in apply: old logs hold such puts, and a replay must give the same result.
    """
    puts = [op.request_put for op in all_ops(txn) if isinstance(op, KeysOp)]
    if any(put.keep_ttl and put.ttl_ms for put in puts):
        raise TTL_AND_KEEP.fresh()
