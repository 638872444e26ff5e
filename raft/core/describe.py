"""Formats a configuration as one line of text for traces. A node is written as n<id in hex>."""

from raft.types import Configuration, NodeId


def node(node_id: NodeId) -> str:
    return f"n{node_id:x}" if node_id else "none"


def configuration(value: Configuration) -> str:
    text = f"voters={_nodes(value.voters)}"
    if value.learners:
        text += f" learners={_nodes(value.learners)}"
    if value.voters_outgoing:
        text += f" outgoing={_nodes(value.voters_outgoing)}"
    return text


def _nodes(values: tuple[NodeId, ...]) -> str:
    return ",".join([node(value) for value in values]) or "none"
