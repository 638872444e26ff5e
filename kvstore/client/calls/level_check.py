"""The client's one check of the feature level (kvstore/common/levels.py).

A member below `levels.FLOOR` may ignore a field of a request, and respond as if it had obeyed. So a request of
kvstore's own services goes only over a connection whose member has reported that level. etcd's calls and those of the
service Peers need no level, so an operator can inspect, back up and raise an older cluster.

A refusal is not remembered, so calls succeed as soon as the level has been raised.
"""

from functools import cache, partial
from typing import Any

from kvstore.client.calls.endpoint import Connection
from kvstore.client.calls.statuses import rpc_error, to_client_error
from kvstore.client.errors import Unimplemented, UpgradeRequired
from kvstore.common import levels
from kvstore.pb.history_pb2 import HistoryDigestRequest
from kvstore.pb.peer_pb2 import FeaturesRequest


def must_check_level(request: Any, connection: Connection) -> bool:
    """Return whether `check_level` must pass before the request is sent over this connection."""
    if not _needs_floor(request.__class__) or has_floor(connection):
        return False
    # A member that has restarted reports no level without a quorum, but its own copy of the history must be readable.
    reads_local_history = getattr(request, "serializable", False) or isinstance(request, HistoryDigestRequest)
    return not reads_local_history


def has_floor(connection: Connection) -> bool:
    link = connection.link
    return link.level >= levels.FLOOR and link.is_open


async def check_level(connection: Connection, timeout: float) -> None:
    """Raise `UpgradeRequired` if the cluster is below the floor, and `Unimplemented` if the server has no levels."""
    level = await _query_level(connection, FeaturesRequest(), timeout)
    if level < levels.FLOOR:  # the member may only lag behind the entry that raised the level
        level = await _query_level(connection, FeaturesRequest(linearizable=True), timeout)
    if level < levels.FLOOR:
        raise UpgradeRequired(
            f"the cluster at {connection.url} has feature level {level}, and this client needs {levels.FLOOR}: "
            "run `kvctl feature-level --raise`, once all members run 0.7 or newer and none holds the level"
        )


@cache
def _needs_floor(request_type: Any) -> bool:
    file = request_type.DESCRIPTOR.file
    return file.package == "kvstore.v1" and file is not FeaturesRequest.DESCRIPTOR.file


async def _query_level(connection: Connection, request: FeaturesRequest, timeout: float) -> int:
    query = partial(connection.query_features, request, timeout)
    try:
        features, _ = await connection.call_with_login(lambda: connection.balancer.send_query(query), timeout)
    except rpc_error() as failure:
        error = to_client_error(failure, connection.url, mutation=False)
        if isinstance(error, Unimplemented):
            raise Unimplemented(f"the server at {connection.url} lacks this call: it is etcd, or kvstore 0.1") from None
        raise error from None
    return features.level
