"""gRPC reflection: tells tools such as grpcurl which services there are, with their .proto files.

etcd does not have it, so it is off unless --enable-grpc-reflection is given, as `kvstore local` does.
"""

from typing import Any, final

from google.protobuf import descriptor_pool
from grpc_reflection.v1alpha import _async, reflection_pb2, reflection_pb2_grpc

from kvstore.pb import POOL
from kvstore.rpc.server.interface import RpcServer


@final
class _Pools:
    """Looks up protobuf descriptors in kvstore's pool, then in the default pool, which has gRPC's descriptors."""

    def __getattr__(self, name: str) -> Any:
        def find(*arguments: Any) -> Any:
            try:
                return getattr(POOL, name)(*arguments)
            except KeyError:
                return getattr(descriptor_pool.Default(), name)(*arguments)

        return find


@final
class _BothVersions:
    """Stands in for the server, and registers the handlers of v1alpha for v1 too, whose messages are encoded alike.

    The list of services omits v1, because grpcio-reflection has no descriptor for it.
    """

    def __init__(self, server: Any) -> None:
        self._server = server
        self.add_generic_rpc_handlers = server.add_generic_rpc_handlers

    def add_registered_method_handlers(self, service: str, handlers: Any) -> None:
        for name in (service, service.replace("v1alpha", "v1")):
            self._server.add_registered_method_handlers(name, handlers)


def register(rpc: RpcServer) -> None:
    """Register the reflection service. Call this after all other services have been registered."""
    names = {path.lstrip("/").partition("/")[0] for path in rpc.local.paths()}
    names.add(reflection_pb2.DESCRIPTOR.services_by_name["ServerReflection"].full_name)
    servicer: Any = _async.ReflectionServicer(names, _Pools())
    rpc.add_servicer(_add_to_server, servicer)


def _add_to_server(servicer: Any, server: Any) -> None:
    reflection_pb2_grpc.add_ServerReflectionServicer_to_server(servicer, _BothVersions(server))
