"""Keeps a client with the cluster that it first reached, and with those that are restored from that or its ancestors.

All of these report one *origin* (kvstore/store/state/cluster/epochs.py). The client *pins* the first origin that comes
with an epoch, and then asks for the origin on each new connection, before it sends a password or a request. etcd and
clusters below levels.EPOCHS have no epoch, so with them it pins nothing and asks nothing.
"""

from typing import final

from kvstore.client.errors import UnrelatedCluster
from kvstore.pb.peer_pb2 import FeaturesResponse


@final
class Ancestry:
    """What all connections of a client share."""

    def __init__(self) -> None:
        self.origin = 0  # 0 until it is pinned

    def check(self, features: FeaturesResponse, url: str) -> None:
        """Pin the server's origin, or raise UnrelatedCluster if another one is pinned."""
        if not self.origin:
            if features.epoch:
                self.origin = features.origin
        elif features.origin != self.origin:
            server = "belongs to an unrelated cluster" if features.origin else "has no data yet, or is etcd or older"
            raise UnrelatedCluster(
                f"the server at {url} {server}, so nothing was sent; if it is meant to replace the cluster that this "
                "client has used, create a new client or restart the program"
            )
