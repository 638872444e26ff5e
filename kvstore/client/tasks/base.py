"""The base of the classes that make up `TaskCalls`."""

from typing import Any

from kvstore.client.calls import Calls
from kvstore.client.commits import txn_field
from kvstore.common import levels
from kvstore.common.transactions import AnyTxn
from kvstore.pb.keys_pb2 import KeysTxnRequest


class TaskCallsBase:
    """Holds the functions that send a request and retry it."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._read = calls.read
        self._write = calls.repeat

    async def _txn_field(self, txn: AnyTxn | None, timeout: float | None) -> dict[str, Any]:
        """Return the keyword argument that puts `txn` into a request, after checking that the cluster supports it."""
        if isinstance(txn, KeysTxnRequest):
            await self._calls.require_level(levels.TRANSACTIONS, "TTLs and increments together with tasks", timeout)
        return txn_field(txn)
