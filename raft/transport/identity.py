"""Peer identities, which both sides of every call between members verify first.

The caller sends its identity in the call's metadata, and the receiver in its Hello. A data directory of another
cluster, an address that now belongs to another member, and a member that has lost its disk are thus refused with a
reason.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raft.codec import FORMAT, decode_hello
from raft.errors import MalformedMessage
from raft.types import NodeId

# The prefix of the error that a caller gets if an outdated address has led it to the wrong node. This error does not
# mean that the cluster rejects the caller.
SOMEBODY_ELSE: Final = "this node is"
METADATA_KEYS: Final = ("raft-format", "raft-cluster", "raft-from", "raft-to", "raft-instance")


@dataclass(frozen=True, slots=True)
class PeerIdentity:
    """The identity of a member."""

    cluster_id: int
    node_id: NodeId
    instance: int  # random per data directory, so a member that has lost its disk has a new one


CheckPeer = Callable[[PeerIdentity], str | None]  # returns why the peer is refused, or None


def metadata_of(own: PeerIdentity, to: NodeId) -> list[tuple[str, str]]:
    """The metadata of a call from `own` to `to`."""
    values = (FORMAT, own.cluster_id, own.node_id, to, own.instance)
    return [(key, f"{value:x}") for key, value in zip(METADATA_KEYS, values, strict=True)]


def identify(
    metadata: dict[str, str | bytes], own: PeerIdentity, check_peer: CheckPeer
) -> tuple[PeerIdentity | None, str]:
    """Return the caller's identity, or None and the reason why the caller is refused."""
    try:
        form, cluster_id, sender, to, instance = [int(metadata[key], 16) for key in METADATA_KEYS]
    except KeyError, ValueError:
        return None, "the call does not identify its sender"
    peer = PeerIdentity(cluster_id, sender, instance)
    if form != FORMAT:
        return None, f"this node speaks format {FORMAT} of the peer protocol, not {form}"
    if cluster_id != own.cluster_id:
        return None, f"this node belongs to cluster {own.cluster_id:x}, not to {cluster_id:x}"
    if to != own.node_id:
        return None, f"{SOMEBODY_ELSE} {own.node_id:x}, not {to:x}"
    if sender in {0, to}:
        return None, f"{sender:x} cannot be a peer's id"
    reason = check_peer(peer)
    return (peer, "") if reason is None else (None, reason)


def check_hello(data: object, own: PeerIdentity, to: NodeId, check_peer: CheckPeer) -> None:
    """Check that the Hello comes from `to`. Raises MalformedMessage."""
    if not isinstance(data, bytes):
        raise MalformedMessage("the peer closed the stream without a Hello")
    form, cluster_id, node_id, instance = decode_hello(data)
    if form != FORMAT or cluster_id != own.cluster_id or node_id != to:
        raise MalformedMessage(
            f"found {node_id:x} of cluster {cluster_id:x}, format {form}, in place of {to:x} "
            f"of cluster {own.cluster_id:x}"
        )
    reason = check_peer(PeerIdentity(cluster_id, node_id, instance))
    if reason is not None:
        raise MalformedMessage(f"this node refuses the peer: {reason}")
