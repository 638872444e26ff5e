"""What each RPC requires of its caller: one table for all methods. A method that is not in it is refused.

A rule gets the auth table, the caller and the request's bytes, and returns None or the reason for a refusal. While
authentication is on, it is checked before the method's handler, so that a call fails early. The final decision is made
later: a write is checked when its log entry is applied, and a read against the state that it reads.

    anybody       no token is needed
    by_message    a stream whose service checks each message
    inside        the service makes ordinary requests for the caller (services/loopback.py), and each is checked
    any_user      a user that exists
    keys          a user identified at the newest auth revision; the permissions for the keys are checked later
    root          a user with the role root
    backup        a user with the role root or kvstore/backup
"""

from collections.abc import Callable
from typing import Final

from google.protobuf.message import DecodeError

from kvstore.auth.table import AuthTable, Identity
from kvstore.errors import MALFORMED, KvError
from kvstore.pb.history_pb2 import DiffRequest, FollowRequest, HistoryBudgetRequest, ReadHistoryRequest, StateAtRequest
from kvstore.pb.rpc_pb2 import (
    AlarmRequest,
    AuthRoleGetRequest,
    AuthUserChangePasswordRequest,
    AuthUserGetRequest,
    RangeRequest,
)

Rule = Callable[[AuthTable, Identity, bytes], KvError | None]


# These three rules allow everything. They are separate, so that METHODS shows why a method needs no check here.
def anybody(table: AuthTable, who: Identity, request: bytes) -> None:
    return None


def by_message(table: AuthTable, who: Identity, request: bytes) -> None:
    return None


def inside(table: AuthTable, who: Identity, request: bytes) -> None:
    return None


def any_user(table: AuthTable, who: Identity, request: bytes) -> KvError | None:
    return table.refuse_user(who)


def keys(table: AuthTable, who: Identity, request: bytes) -> KvError | None:
    return table.refuse_stale(who)


def root(table: AuthTable, who: Identity, request: bytes) -> KvError | None:
    return table.refuse_root(who)


def backup(table: AuthTable, who: Identity, request: bytes) -> KvError | None:
    return table.refuse_backup(who)


def _alarm(table: AuthTable, who: Identity, request: bytes) -> KvError | None:
    """Every user may see alarms."""
    if AlarmRequest.FromString(request).action == AlarmRequest.GET:
        return table.refuse_user(who)
    return table.refuse_root(who)


def _user_get(table: AuthTable, who: Identity, request: bytes) -> KvError | None:
    """Users may see their own roles."""
    if who.user and who.user == AuthUserGetRequest.FromString(request).name:
        return table.refuse_user(who)
    return table.refuse_root(who)


def _change_password(table: AuthTable, who: Identity, request: bytes) -> KvError | None:
    """Users may change their own password. The service then requires their current password."""
    if who.user and who.user == AuthUserChangePasswordRequest.FromString(request).name:
        return table.refuse_user(who)
    return table.refuse_root(who)


def _role_get(table: AuthTable, who: Identity, request: bytes) -> KvError | None:
    """Users may see the permissions of their own roles."""
    user = table.users.get(who.user)
    if user is not None and AuthRoleGetRequest.FromString(request).role in user.roles:
        return None
    return table.refuse_root(who)


def _retention_policy(table: AuthTable, who: Identity, request: bytes) -> KvError | None:
    """Every user may see the retention policy, but only root may change it."""
    parsed = HistoryBudgetRequest.FromString(request)
    if parsed.HasField("budget") or parsed.HasField("unread_bytes"):
        return table.refuse_root(who)
    return table.refuse_user(who)


def _every_key(table: AuthTable, who: Identity, request: bytes) -> KvError | None:
    """The caller must be allowed to read all keys. In etcd's notation, that range has a zero byte at both ends."""
    return table.refuse_read(who, b"\0", b"\0")


def _reads(
    message: type[RangeRequest | ReadHistoryRequest | StateAtRequest | DiffRequest | FollowRequest],
) -> Rule:
    """Return the rule for a request that streams a range: the caller must currently be allowed to read its keys."""

    def rule(table: AuthTable, who: Identity, request: bytes) -> KvError | None:
        parsed = message.FromString(request)
        if not isinstance(parsed, RangeRequest) and parsed.only_readable:
            # The service leaves out the keys that the caller may not read.
            return table.refuse_stale(who)
        return table.refuse_read(who, parsed.key, parsed.range_end)

    return rule


METHODS: Final[dict[str, Rule]] = {
    "/etcdserverpb.KV/Range": keys,
    "/etcdserverpb.KV/RangeStream": _reads(RangeRequest),
    "/etcdserverpb.KV/Put": keys,
    "/etcdserverpb.KV/DeleteRange": keys,
    "/etcdserverpb.KV/Txn": keys,
    "/etcdserverpb.KV/Compact": root,
    "/kvstore.v1.Keys/Put": keys,
    "/kvstore.v1.Keys/PutMany": keys,
    "/kvstore.v1.Keys/Increment": keys,
    "/kvstore.v1.Keys/Expire": keys,
    "/kvstore.v1.Keys/TimeToLive": keys,
    "/kvstore.v1.Keys/FindTtl": keys,
    "/kvstore.v1.Keys/Topics": keys,
    "/kvstore.v1.Keys/Leases": keys,
    "/kvstore.v1.Keys/Txn": keys,
    "/etcdserverpb.Watch/Watch": by_message,
    "/etcdserverpb.Lease/LeaseGrant": any_user,
    "/etcdserverpb.Lease/LeaseRevoke": any_user,
    "/etcdserverpb.Lease/LeaseKeepAlive": by_message,
    "/etcdserverpb.Lease/LeaseTimeToLive": any_user,
    "/etcdserverpb.Lease/LeaseLeases": any_user,
    "/etcdserverpb.Cluster/MemberList": any_user,
    "/etcdserverpb.Cluster/MemberAdd": root,
    "/etcdserverpb.Cluster/MemberRemove": root,
    "/etcdserverpb.Cluster/MemberUpdate": root,
    "/etcdserverpb.Cluster/MemberPromote": root,
    "/etcdserverpb.Maintenance/Alarm": _alarm,
    "/etcdserverpb.Maintenance/Status": any_user,
    "/etcdserverpb.Maintenance/Defragment": root,
    "/etcdserverpb.Maintenance/Hash": root,
    "/etcdserverpb.Maintenance/HashKV": root,
    "/etcdserverpb.Maintenance/Snapshot": backup,
    "/etcdserverpb.Maintenance/MoveLeader": root,
    "/etcdserverpb.Maintenance/Downgrade": root,
    "/etcdserverpb.Auth/AuthEnable": root,
    "/etcdserverpb.Auth/AuthDisable": root,
    "/etcdserverpb.Auth/AuthStatus": anybody,
    "/etcdserverpb.Auth/Authenticate": anybody,
    "/etcdserverpb.Auth/UserAdd": root,
    "/etcdserverpb.Auth/UserGet": _user_get,
    "/etcdserverpb.Auth/UserList": root,
    "/etcdserverpb.Auth/UserDelete": root,
    "/etcdserverpb.Auth/UserChangePassword": _change_password,
    "/etcdserverpb.Auth/UserGrantRole": root,
    "/etcdserverpb.Auth/UserRevokeRole": root,
    "/etcdserverpb.Auth/RoleAdd": root,
    "/etcdserverpb.Auth/RoleGet": _role_get,
    "/etcdserverpb.Auth/RoleList": root,
    "/etcdserverpb.Auth/RoleDelete": root,
    "/etcdserverpb.Auth/RoleGrantPermission": root,
    "/etcdserverpb.Auth/RoleRevokePermission": root,
    "/v3lockpb.Lock/Lock": inside,
    "/v3lockpb.Lock/Unlock": inside,
    "/v3electionpb.Election/Campaign": inside,
    "/v3electionpb.Election/Proclaim": inside,
    "/v3electionpb.Election/Leader": inside,
    "/v3electionpb.Election/Observe": inside,
    "/v3electionpb.Election/Resign": inside,
    "/kvstore.v1.History/Read": _reads(ReadHistoryRequest),
    "/kvstore.v1.History/StateAt": _reads(StateAtRequest),
    "/kvstore.v1.History/Diff": _reads(DiffRequest),
    "/kvstore.v1.History/Follow": _reads(FollowRequest),
    "/kvstore.v1.History/Budget": _retention_policy,
    "/kvstore.v1.History/Digest": _every_key,
    "/kvstore.v1.History/Erase": root,
    "/kvstore.v1.History/Erasures": root,
    "/kvstore.v1.Peers/List": any_user,
    "/kvstore.v1.Peers/SetVoters": root,
    "/kvstore.v1.Peers/Invite": root,
    "/kvstore.v1.Peers/Check": root,
    "/kvstore.v1.Peers/Repair": root,
    "/kvstore.v1.Peers/Features": anybody,
    "/kvstore.v1.Peers/Time": any_user,
    "/kvstore.v1.Peers/CorrectTime": root,
    "/kvstore.v1.Peers/RaiseFeatureLevel": root,
    "/kvstore.v1.Peers/Backup": backup,
    "/kvstore.v1.Peers/Access": any_user,
    "/kvstore.v1.Peers/SetAccess": root,
    "/kvstore.v1.Quotas/List": keys,
    "/kvstore.v1.Quotas/Set": root,
    "/kvstore.v1.Quotas/Remove": root,
    "/kvstore.v1.Tasks/Submit": keys,
    "/kvstore.v1.Tasks/Work": by_message,
    "/kvstore.v1.Tasks/Complete": keys,
    "/kvstore.v1.Tasks/CompleteMany": keys,
    "/kvstore.v1.Tasks/Fail": keys,
    "/kvstore.v1.Tasks/Cancel": keys,
    "/kvstore.v1.Tasks/Retry": keys,
    "/kvstore.v1.Tasks/Get": keys,
    "/kvstore.v1.Tasks/Journal": keys,
    "/kvstore.v1.Tasks/List": keys,
    "/kvstore.v1.Tasks/Names": keys,
    "/kvstore.v1.Tasks/Queues": keys,
    "/kvstore.v1.Tasks/SetQueue": root,
    "/kvstore.v1.Tasks/Schedules": keys,
    "/kvstore.v1.Tasks/SetSchedule": keys,
    "/kvstore.v1.Tasks/DeleteSchedule": keys,
    "/kvstore.v1.Tasks/Subscriptions": keys,
    "/kvstore.v1.Tasks/SetSubscription": keys,
    "/kvstore.v1.Tasks/DeleteSubscription": keys,
    "/kvstore.v1.Tasks/SkipPruned": keys,
    "/kvstore.v1.Tasks/SetOrderedSubscription": keys,
    "/kvstore.v1.Tasks/AddDeadLetter": keys,
    "/grpc.health.v1.Health/Check": anybody,
    "/grpc.health.v1.Health/List": anybody,
    "/grpc.health.v1.Health/Watch": anybody,
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": anybody,
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo": anybody,
}


# The rules that let a call through to its service even if it has no token.
WITHOUT_TOKEN: Final = frozenset((anybody, by_message, inside))

# These methods also work without a quorum. No later check follows, so their rule is the final decision.
DECIDED_BY_RULE: Final = frozenset(
    [
        "/etcdserverpb.Maintenance/Status",
        "/etcdserverpb.Maintenance/Defragment",
        "/etcdserverpb.Maintenance/Hash",
        "/etcdserverpb.Maintenance/HashKV",
        "/etcdserverpb.Maintenance/MoveLeader",
        "/etcdserverpb.Cluster/MemberList",
        "/kvstore.v1.Peers/List",
        "/kvstore.v1.Peers/Time",
    ]
)


def refusal(method: str, table: AuthTable, who: Identity, request: bytes) -> KvError | None:
    """Apply the method's rule. Return the reason for a refusal, or None if the call may proceed."""
    try:
        return METHODS[method](table, who, request)
    except DecodeError:
        return MALFORMED
