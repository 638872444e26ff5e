"""--max-delete-keys: a larger delete is refused before it is proposed, because it would block other writes.

The limit is a setting of the member that the client is connected to, and counts the keys in that member's state. It
protects other clients from a mistake, but is not a guarantee: apply does not enforce it.
"""

from collections.abc import Callable, Iterator
from typing import Final, TypeVar, final

from kvstore.common.key_ranges import range_bounds
from kvstore.errors import DELETE_TOO_LARGE, Code, KvError
from kvstore.pb.keys_pb2 import KeysTxnRequest
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, TxnRequest
from kvstore.rpc.server.base import Call
from kvstore.server.server import KvServer

CHUNK: Final = 1024  # keys counted in one step

Message = TypeVar("Message")


@final
class DeleteLimit:
    def __init__(self, server: KvServer) -> None:
        self._server = server
        self._keys_max = server.config.max_delete_keys  # 0: no limit

    def admit(
        self, calls: list[tuple[Call, Message]], deletes: Callable[[Message], Iterator[DeleteRangeRequest]]
    ) -> list[tuple[Call, Message]]:
        """The calls whose deletes are small enough. The others are refused."""
        if not self._keys_max:
            return calls
        fitting = []
        for call, request in calls:
            if any(self._is_too_large(call, one) for one in deletes(request)):
                call.fail(self._refusal())
            else:
                fitting.append((call, request))
        return fitting

    def _is_too_large(self, call: Call, request: DeleteRangeRequest) -> bool:
        if not request.range_end or not self._may_write(call, request):
            return False
        scan = self._server.store.scan_latest(*range_bounds(request.key, request.range_end))
        found = 0
        while found <= self._keys_max and not scan.done:
            found += scan.count(CHUNK)
        return found > self._keys_max

    def _may_write(self, call: Call, request: DeleteRangeRequest) -> bool:
        """Whoever may not is refused for that by apply, and does not hear how many keys there are."""
        auth = self._server.auth
        if not auth.is_on:
            return True
        try:
            return auth.table.refuse_write(auth.identify(call), request.key, request.range_end) is None
        except KvError:
            return False

    def _refusal(self) -> KvError:
        return KvError(
            Code.FAILED_PRECONDITION,
            f"{DELETE_TOO_LARGE}{self._keys_max} keys (--max-delete-keys), because it blocks other "
            "writes; delete in chunks, as `kvctl del --chunk-size` does",
        )


def deletes_in(txn: TxnRequest | KeysTxnRequest) -> Iterator[DeleteRangeRequest]:
    """The deletes of both branches, at all levels."""
    for branch in (txn.success, txn.failure):
        for op in branch:
            if op.HasField("request_delete_range"):
                yield op.request_delete_range
            elif op.HasField("request_txn"):
                yield from deletes_in(op.request_txn)
