"""gRPC reflection: tells tools such as grpcurl which services there are, with their .proto files.

etcd does not have it, so it is off unless --enable-grpc-reflection is given, as `kvstore local` does.
"""

from typing import Any, final

import grpc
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


def register(rpc: RpcServer) -> None:
    """Register the reflection service. Call this after all other services have been registered."""
    names = {path.lstrip("/").partition("/")[0] for path in rpc.local.paths()}
    names.add(reflection_pb2.DESCRIPTOR.services_by_name["ServerReflection"].full_name)
    servicer: Any = _async.ReflectionServicer(names, _Pools())
    rpc.add_servicer(reflection_pb2_grpc.add_ServerReflectionServicer_to_server, servicer)
    rpc.add_servicer(_add_as_v1, servicer)


def _add_as_v1(servicer: Any, server: Any) -> None:
    """Serve v1, whose messages are encoded like those of v1alpha.

    The list of services omits v1, because grpcio-reflection has no descriptor for it.
    """
    handler = grpc.stream_stream_rpc_method_handler(
        servicer.ServerReflectionInfo,
        request_deserializer=reflection_pb2.ServerReflectionRequest.FromString,
        response_serializer=reflection_pb2.ServerReflectionResponse.SerializeToString,
    )
    server.add_registered_method_handlers("grpc.reflection.v1.ServerReflection", {"ServerReflectionInfo": handler})
