"""Requests that create users, roles and permissions."""

from base64 import b64encode
from typing import Any

from google.protobuf.message import Message

from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.auth_pb2 import Permission
from kvstore.pb.command_pb2 import Request
from kvstore.store.state.command import Op

HASHED = b64encode(b"$2b$04$hash").decode()
READWRITE = Permission.READWRITE
_OPS = {descriptor.message_type.name: Op(descriptor.number) for descriptor in Request.DESCRIPTOR.oneofs[0].fields}
# These requests of etcd decode as the log's own messages.
_OPS |= {
    "LeaseRevokeRequest": Op.LEASE_REVOKE,
    "AuthUserAddRequest": Op.AUTH_USER_ADD,
    "AuthUserDeleteRequest": Op.AUTH_USER_DELETE,
}


def op_of(message: Message) -> Op:
    return _OPS[message.DESCRIPTOR.name]


def permission(role: str, key: bytes, range_end: bytes = b"", kind: Any = READWRITE) -> Message:
    return pb.AuthRoleGrantPermissionRequest(name=role, perm=Permission(permType=kind, key=key, range_end=range_end))


def setup() -> list[Message]:
    """Return requests that create three users and enable auth.

    The users are root; ann, who may read and write [a, n), read r and write w; and bob, who has no roles.
    """
    return [
        pb.AuthUserAddRequest(name="root", hashedPassword=HASHED),
        pb.AuthUserGrantRoleRequest(user="root", role="root"),
        pb.AuthRoleAddRequest(name="web"),
        permission("web", b"a", b"n"),
        permission("web", b"r", kind=Permission.READ),
        permission("web", b"w", kind=Permission.WRITE),
        pb.AuthUserAddRequest(name="ann", hashedPassword=HASHED),
        pb.AuthUserGrantRoleRequest(user="ann", role="web"),
        pb.AuthUserAddRequest(name="bob", hashedPassword=HASHED),
        pb.AuthEnableRequest(),
    ]
