"""The three forms that a read of the KV service can have, and what depends on the form.

bytes          the key of a *plain get*, which is a Range of one key without options, and the most common read
RangeRequest   any other Range
TxnRequest     a Txn that only reads
"""

from kvstore.auth.requests import refuse_txn
from kvstore.auth.table import AuthTable, Identity
from kvstore.common.histogram import RANGES, REQUESTS, Histogram
from kvstore.pb.rpc_pb2 import RangeRequest, TxnRequest
from kvstore.rpc.server.base import Call
from kvstore.store.services.permissions import check

Query = RangeRequest | TxnRequest
Read = Query | bytes
Reads = list[tuple[Call, Read]]


def check_read(table: AuthTable, who: Identity, request: Read) -> None:
    """Raise KvError if the user may not read these keys. `table` must come from the state that is being read."""
    if isinstance(request, bytes):
        check(table.refuse_read(who, request))
    elif isinstance(request, RangeRequest):
        check(table.refuse_read(who, request.key, request.range_end))
    else:
        check(refuse_txn(table, who, request))


def single_key(request: Read) -> bytes | None:
    """Return the key if the request reads only that key's newest value."""
    if isinstance(request, bytes):
        return request
    if not isinstance(request, RangeRequest):
        return None
    if request.range_end or request.revision > 0:
        return None
    return request.key


def record_latency(request: Read, arrived: float, started: float, succeeded: bool) -> None:
    """Record the latency of a read. Between the times `arrived` and `started`, it has waited for the barrier."""
    now = Histogram.now()
    if not isinstance(request, TxnRequest):
        RANGES[succeeded].observe(now - started)
        REQUESTS["RANGE", succeeded].observe(now - arrived)
    else:
        REQUESTS["READONLY_TXN", succeeded].observe(now - started)  # as in etcd, this excludes the wait for the barrier
