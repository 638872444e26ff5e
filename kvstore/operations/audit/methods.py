"""What the audit log needs to know of an RPC method: its kind, and the type of its requests."""

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from kvstore.common.rpc_descriptors import method_descriptor
from kvstore.common.rpcs import RPCS


def kind_of(method: str) -> str:
    """Return the kind of a method's requests. `Description.kind` refines it for a single request."""
    rpc = RPCS.get(method)
    return "admin" if rpc is None else rpc.audit  # the refusal of an undeclared method is always logged


def request_type(method: str) -> type[Message] | None:
    """Return the class of a method's requests, or None for gRPC's own services, which are not in our pool."""
    try:
        return GetMessageClass(method_descriptor(method).input_type)
    except KeyError:
        return None
