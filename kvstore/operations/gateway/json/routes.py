"""The paths of the JSON gateway and their RPCs: those in the annotations of etcd's rpc.proto, and our own.

All routes use POST. The message types come from the descriptors. An RPC that is not served fails as it does in gRPC.
"""

from dataclasses import dataclass
from typing import Final

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from kvstore.common.rpc_descriptors import method_descriptor
from kvstore.common.rpcs import RPCS


@dataclass(frozen=True, slots=True)
class Route:
    method: str  # "/etcdserverpb.KV/Put"
    request: type[Message]
    response: type[Message]
    client_streaming: bool
    server_streaming: bool

    @property
    def is_own(self) -> bool:
        """Whether etcd lacks this route."""
        return self.method.startswith("/kvstore.")


def _route(path: str) -> Route:
    method = method_descriptor(path)
    return Route(
        path,
        GetMessageClass(method.input_type),
        GetMessageClass(method.output_type),
        method.client_streaming,
        method.server_streaming,
    )


ROUTES: Final = {url_path: _route(path) for path, rpc in RPCS.items() for url_path in rpc.routes}
