"""Classifies the RPC methods into the kinds that audit rules select.

    read     KV/Range, Watch/Watch, Auth/UserList, ...
    write    KV/Put, Lease/LeaseGrant, Tasks/Submit, ...
    admin    Auth/UserAdd, Cluster/MemberRemove, ...
    login    Auth/Authenticate
    status   Maintenance/Status, gRPC's health check, ...

A method that is not listed here counts as a write or as administrative, so a new method cannot escape the log.
"""

from typing import Final

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from kvstore.pb import POOL

# The methods that only read, by service.
_READ_METHODS: Final = {
    "KV": {"Range", "RangeStream"},
    "Keys": {"TimeToLive", "FindTtl", "Topics", "Leases"},
    "Watch": {"Watch"},
    "Lease": {"LeaseTimeToLive", "LeaseLeases"},
    "Election": {"Leader", "Observe"},
    "Tasks": {"Get", "Journal", "List", "Names", "Queues", "Schedules", "Subscriptions"},
    "History": {"Read", "StateAt", "Diff", "Follow", "Digest", "Erasures"},
    "Auth": {"UserGet", "UserList", "RoleGet", "RoleList"},
    "Quotas": {"List"},
    "Maintenance": {"Hash", "HashKV"},
    "Peers": {"Check", "Access"},
}
_STATUS_METHODS: Final = (
    "AuthStatus",
    "MemberList",
    "Maintenance/Status",
    "Peers/List",
    "Peers/Features",
    "Peers/Time",
)
_DATA_SERVICES: Final = ("KV", "Keys", "Lease", "Lock", "Election", "Tasks")


def kind_of(method: str) -> str:
    """Return the kind of a method's requests. `Description.kind` refines it for a single request."""
    _, _, unqualified = method.rpartition(".")  # "/etcdserverpb.KV/Range" gives "KV/Range"
    service, _, name = unqualified.partition("/")
    if name == "Authenticate":
        return "login"
    if method.startswith("/grpc.") or method.endswith(_STATUS_METHODS):
        return "status"
    if name in _READ_METHODS.get(service, ()):
        return "read"
    return "write" if service in _DATA_SERVICES else "admin"


def request_type(method: str) -> type[Message] | None:
    """Return the class of a method's requests, or None for gRPC's own services, which are not in our pool."""
    _, service, name = method.split("/")
    try:
        return GetMessageClass(POOL.FindServiceByName(service).methods_by_name[name].input_type)
    except KeyError:
        return None
