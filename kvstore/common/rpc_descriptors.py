"""Finds the protobuf descriptor of an RPC, which has its message types."""

from typing import Final

from google.protobuf.descriptor import MethodDescriptor

from kvstore.pb import history_pb2, keys_pb2, peer_pb2, quota_pb2, rpc_pb2, tasks_pb2, v3election_pb2, v3lock_pb2

_MODULES: Final = (rpc_pb2, v3lock_pb2, v3election_pb2, history_pb2, keys_pb2, peer_pb2, quota_pb2, tasks_pb2)
_SERVICES: Final = {
    service.full_name: service for module in _MODULES for service in module.DESCRIPTOR.services_by_name.values()
}


def method_descriptor(path: str) -> MethodDescriptor:
    """Look up a path such as "/etcdserverpb.KV/Put". Raises KeyError for gRPC's own services."""
    _, service, name = path.split("/")
    method: MethodDescriptor = _SERVICES[service].methods_by_name[name]
    return method
