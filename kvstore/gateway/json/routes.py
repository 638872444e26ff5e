"""The paths of the JSON gateway and their RPCs: those in the annotations of etcd's rpc.proto, and our own.

All routes use POST. The message types come from the descriptors. An RPC that is not served fails as it does in gRPC.
"""

from dataclasses import dataclass
from typing import Final

from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from kvstore.pb import history_pb2, keys_pb2, peer_pb2, quota_pb2, rpc_pb2, tasks_pb2, v3election_pb2, v3lock_pb2

# The URL paths of the RPCs, by service and method. If a method has several paths, spaces separate them.
_PATHS: Final = {
    "etcdserverpb.KV": {
        "Range": "/v3/kv/range",
        "Put": "/v3/kv/put",
        "DeleteRange": "/v3/kv/deleterange",
        "Txn": "/v3/kv/txn",
        "Compact": "/v3/kv/compaction",
    },
    "etcdserverpb.Watch": {"Watch": "/v3/watch"},
    "etcdserverpb.Lease": {
        "LeaseGrant": "/v3/lease/grant",
        "LeaseRevoke": "/v3/lease/revoke /v3/kv/lease/revoke",
        "LeaseKeepAlive": "/v3/lease/keepalive",
        "LeaseTimeToLive": "/v3/lease/timetolive /v3/kv/lease/timetolive",
        "LeaseLeases": "/v3/lease/leases /v3/kv/lease/leases",
    },
    "etcdserverpb.Cluster": {
        "MemberAdd": "/v3/cluster/member/add",
        "MemberRemove": "/v3/cluster/member/remove",
        "MemberUpdate": "/v3/cluster/member/update",
        "MemberList": "/v3/cluster/member/list",
        "MemberPromote": "/v3/cluster/member/promote",
    },
    "etcdserverpb.Maintenance": {
        "Alarm": "/v3/maintenance/alarm",
        "Status": "/v3/maintenance/status",
        "Defragment": "/v3/maintenance/defragment",
        "Hash": "/v3/maintenance/hash",
        "HashKV": "/v3/maintenance/hashkv",
        "Snapshot": "/v3/maintenance/snapshot",
        "MoveLeader": "/v3/maintenance/transfer-leadership",
        "Downgrade": "/v3/maintenance/downgrade",
    },
    "etcdserverpb.Auth": {
        "AuthEnable": "/v3/auth/enable",
        "AuthDisable": "/v3/auth/disable",
        "AuthStatus": "/v3/auth/status",
        "Authenticate": "/v3/auth/authenticate",
        "UserAdd": "/v3/auth/user/add",
        "UserGet": "/v3/auth/user/get",
        "UserList": "/v3/auth/user/list",
        "UserDelete": "/v3/auth/user/delete",
        "UserChangePassword": "/v3/auth/user/changepw",
        "UserGrantRole": "/v3/auth/user/grant",
        "UserRevokeRole": "/v3/auth/user/revoke",
        "RoleAdd": "/v3/auth/role/add",
        "RoleGet": "/v3/auth/role/get",
        "RoleList": "/v3/auth/role/list",
        "RoleDelete": "/v3/auth/role/delete",
        "RoleGrantPermission": "/v3/auth/role/grant",
        "RoleRevokePermission": "/v3/auth/role/revoke",
    },
    "v3lockpb.Lock": {"Lock": "/v3/lock/lock", "Unlock": "/v3/lock/unlock"},
    "v3electionpb.Election": {
        "Campaign": "/v3/election/campaign",
        "Proclaim": "/v3/election/proclaim",
        "Leader": "/v3/election/leader",
        "Observe": "/v3/election/observe",
        "Resign": "/v3/election/resign",
    },
    "kvstore.v1.Keys": {
        "Put": "/v3/keys/put",
        "Increment": "/v3/keys/increment",
        "Expire": "/v3/keys/expire",
        "TimeToLive": "/v3/keys/ttl",
        "FindTtl": "/v3/keys/ttl/find",
        "Topics": "/v3/keys/topics",
        "Leases": "/v3/keys/leases",
        "Txn": "/v3/keys/txn",
    },
    "kvstore.v1.Peers": {
        "List": "/v3/cluster/peers",
        "SetVoters": "/v3/cluster/voters",
        "Invite": "/v3/cluster/member/invite",
        "Features": "/v3/cluster/features",
        "RaiseFeatureLevel": "/v3/cluster/features/raise",
        "Access": "/v3/cluster/access",
        "SetAccess": "/v3/cluster/access/set",
        "Time": "/v3/cluster/time",
        "CorrectTime": "/v3/cluster/time/correct",
    },
    "kvstore.v1.Quotas": {"List": "/v3/quotas", "Set": "/v3/quotas/set", "Remove": "/v3/quotas/remove"},
    "kvstore.v1.History": {
        "Read": "/v3/history/read",
        "StateAt": "/v3/history/state",
        "Diff": "/v3/history/diff",
        "Follow": "/v3/history/follow",
        "Budget": "/v3/history/budget",
        "Digest": "/v3/history/digest",
        "Erase": "/v3/history/erase",
        "Erasures": "/v3/history/erasures",
    },
    "kvstore.v1.Tasks": {
        "Submit": "/v3/tasks/submit",
        "Work": "/v3/tasks/work",
        "Complete": "/v3/tasks/complete",
        "CompleteMany": "/v3/tasks/complete/many",
        "Fail": "/v3/tasks/fail",
        "Cancel": "/v3/tasks/cancel",
        "Retry": "/v3/tasks/retry",
        "Get": "/v3/tasks/get",
        "Journal": "/v3/tasks/journal",
        "List": "/v3/tasks/list",
        "Names": "/v3/tasks/names",
        "Queues": "/v3/tasks/queues",
        "SetQueue": "/v3/tasks/queue",
        "Schedules": "/v3/tasks/schedules",
        "SetSchedule": "/v3/tasks/schedule",
        "DeleteSchedule": "/v3/tasks/schedule/delete",
        "Subscriptions": "/v3/subscriptions",
        "SetSubscription": "/v3/subscriptions/set",
        "DeleteSubscription": "/v3/subscriptions/delete",
        "SkipPruned": "/v3/subscriptions/skip-pruned",
        "SetOrderedSubscription": "/v3/subscriptions/set/ordered",
        "AddDeadLetter": "/v3/subscriptions/deadletter",
    },
}


@dataclass(frozen=True, slots=True)
class Route:
    method: str  # "/etcdserverpb.KV/Put"
    request: type[Message]
    response: type[Message]
    client_streaming: bool
    server_streaming: bool


def _route(method: MethodDescriptor) -> Route:
    return Route(
        f"/{method.containing_service.full_name}/{method.name}",
        GetMessageClass(method.input_type),
        GetMessageClass(method.output_type),
        method.client_streaming,
        method.server_streaming,
    )


def _routes() -> dict[str, Route]:
    services = {}
    for module in (rpc_pb2, v3lock_pb2, v3election_pb2, history_pb2, keys_pb2, peer_pb2, quota_pb2, tasks_pb2):
        for service in module.DESCRIPTOR.services_by_name.values():
            services[service.full_name] = service

    routes = {}
    for service_name, methods in _PATHS.items():
        for method_name, paths in methods.items():
            method = services[service_name].methods_by_name[method_name]
            for path in paths.split():
                routes[path] = _route(method)
    return routes


ROUTES: Final = _routes()
