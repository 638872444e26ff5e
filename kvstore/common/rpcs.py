"""Declares each RPC of the client port once. Members, the JSON gateway and the client derive their lists from here.

No column has a default, and a member refuses a method that has no row. This module imports no protobuf, so that kvctl
starts quickly.
"""

from enum import Enum, Flag, auto
from typing import Final, Literal, NamedTuple

# Who may call an RPC. kvstore/auth/methods.py has the rule of each name.
Access = Literal[
    "anybody",  # no token is needed
    "by_message",  # a stream whose service checks each message
    "inside",  # the service makes ordinary requests for the caller (services/loopback.py), and each is checked
    "any_user",  # a user that exists
    "keys",  # a user identified at the newest auth revision; the permissions for the keys are checked later
    "range",  # a user who may read the range that the request names
    "every_key",  # a user who may read all keys
    "backup",  # a user with the role root or kvstore/backup
    "root",  # a user with the role root
    # These need root too, except for some requests.
    "alarm",
    "retention_policy",
    "own_user",
    "own_password",
    "own_role",
]
# The kinds of requests that audit rules select.
AuditKind = Literal["read", "write", "admin", "login", "status"]


class Idempotency(Enum):
    """What a second copy of a request does, even if it arrives after the call has returned."""

    READ = auto()  # It changes nothing.
    HARMLESS = auto()  # It can undo nothing that a later call has done, so it needs no key.
    KEYED = auto()  # With an idempotency key, it has no effect and gets the outcome of the first copy.
    KEYED_ITEMS = auto()  # Each item of the request has a key of its own.
    UNKEYED = auto()  # It may take effect again, and a key is ignored. Such a write must not be hedged.


class Trait(Flag):
    """The exceptions to how a member treats a call."""

    NONE = 0
    OPERATOR = auto()  # It inspects or repairs a member, so an unfit member serves it.
    LEARNER = auto()  # A learner serves it.
    OWN_STATUS = auto()  # It reports the member's own status, so a learner serves it, even before it has caught up.
    NO_QUORUM = auto()  # It passes neither the log nor a read barrier, so its access rule is the final decision.
    ENDLESS = auto()  # This stream waits for events, so an unfit member closes it.
    VITAL = auto()  # It keeps a lease, a worker or a member alive, so it never waits for a turn.
    WAITS = auto()  # It waits for an event, so it holds no place of a working call.
    UNLIMITED = auto()  # It has no rate limit, because it lifts limits or is a health probe.
    UNCOUNTED = auto()  # The watch quota omits this stream: its watches count instead, or it must never be refused.
    STARTS_JOBS = auto()  # It can start a backup job, which is audited as an administrative act.
    TASK_IDS = auto()  # It names tasks by their ids alone, so the audit log looks up their queues.
    HOT_TASK_IDS = auto()  # The same, but it is frequent, so the lookup is made only if an audit rule needs it.
    STEPWISE = auto()  # It can be refused after its first change, so the member never repeats it.


class Rpc(NamedTuple):
    access: Access
    audit: AuditKind
    idempotency: Idempotency
    routes: list[str]  # its paths in the JSON gateway
    traits: Trait


# Short names keep a row on one line.
_I = Idempotency
_T = Trait

_SERVICES: Final = {
    "etcdserverpb.KV": {
        "Range": Rpc("keys", "read", _I.READ, ["/v3/kv/range"], _T.LEARNER),
        "RangeStream": Rpc("range", "read", _I.READ, [], _T.NONE),
        "Put": Rpc("keys", "write", _I.KEYED, ["/v3/kv/put"], _T.NONE),
        "DeleteRange": Rpc("keys", "write", _I.KEYED, ["/v3/kv/deleterange"], _T.NONE),
        "Txn": Rpc("keys", "write", _I.KEYED, ["/v3/kv/txn"], _T.NONE),
        "Compact": Rpc("root", "write", _I.KEYED, ["/v3/kv/compaction"], _T.NONE),
    },
    "kvstore.v1.Keys": {
        "Put": Rpc("keys", "write", _I.KEYED, ["/v3/keys/put"], _T.NONE),
        "PutMany": Rpc("keys", "write", _I.KEYED_ITEMS, [], _T.NONE),
        "Increment": Rpc("keys", "write", _I.KEYED, ["/v3/keys/increment"], _T.NONE),
        "Expire": Rpc("keys", "write", _I.KEYED, ["/v3/keys/expire"], _T.NONE),
        "TimeToLive": Rpc("keys", "read", _I.READ, ["/v3/keys/ttl"], _T.NONE),
        "FindTtl": Rpc("keys", "read", _I.READ, ["/v3/keys/ttl/find"], _T.NONE),
        "Sizes": Rpc("keys", "read", _I.READ, ["/v3/keys/sizes"], _T.NONE),
        "Topics": Rpc("keys", "read", _I.READ, ["/v3/keys/topics"], _T.NONE),
        "Leases": Rpc("keys", "read", _I.READ, ["/v3/keys/leases"], _T.NONE),
        "Txn": Rpc("keys", "write", _I.KEYED, ["/v3/keys/txn"], _T.HOT_TASK_IDS),
    },
    "etcdserverpb.Watch": {
        "Watch": Rpc("by_message", "read", _I.READ, ["/v3/watch"], _T.ENDLESS | _T.UNCOUNTED),
    },
    "etcdserverpb.Lease": {
        "LeaseGrant": Rpc("any_user", "write", _I.KEYED, ["/v3/lease/grant"], _T.NONE),
        "LeaseRevoke": Rpc("any_user", "write", _I.KEYED, ["/v3/lease/revoke", "/v3/kv/lease/revoke"], _T.NONE),
        "LeaseKeepAlive": Rpc(
            "by_message", "write", _I.HARMLESS, ["/v3/lease/keepalive"], _T.VITAL | _T.ENDLESS | _T.UNCOUNTED
        ),
        "LeaseTimeToLive": Rpc(
            "any_user", "read", _I.READ, ["/v3/lease/timetolive", "/v3/kv/lease/timetolive"], _T.NONE
        ),
        "LeaseLeases": Rpc("any_user", "read", _I.READ, ["/v3/lease/leases", "/v3/kv/lease/leases"], _T.NONE),
    },
    "etcdserverpb.Cluster": {
        "MemberList": Rpc("any_user", "status", _I.READ, ["/v3/cluster/member/list"], _T.OPERATOR | _T.NO_QUORUM),
        "MemberAdd": Rpc("root", "admin", _I.UNKEYED, ["/v3/cluster/member/add"], _T.OPERATOR),
        "MemberRemove": Rpc("root", "admin", _I.UNKEYED, ["/v3/cluster/member/remove"], _T.OPERATOR),
        "MemberUpdate": Rpc("root", "admin", _I.UNKEYED, ["/v3/cluster/member/update"], _T.OPERATOR),
        "MemberPromote": Rpc("root", "admin", _I.UNKEYED, ["/v3/cluster/member/promote"], _T.OPERATOR),
    },
    "etcdserverpb.Maintenance": {
        "Alarm": Rpc("alarm", "admin", _I.UNKEYED, ["/v3/maintenance/alarm"], _T.OPERATOR),
        "Status": Rpc(
            "any_user", "status", _I.READ, ["/v3/maintenance/status"], _T.OPERATOR | _T.OWN_STATUS | _T.NO_QUORUM
        ),
        "Defragment": Rpc("root", "admin", _I.HARMLESS, ["/v3/maintenance/defragment"], _T.OPERATOR | _T.NO_QUORUM),
        "Hash": Rpc("root", "read", _I.READ, ["/v3/maintenance/hash"], _T.OPERATOR | _T.NO_QUORUM),
        "HashKV": Rpc("root", "read", _I.READ, ["/v3/maintenance/hashkv"], _T.OPERATOR | _T.NO_QUORUM),
        "Snapshot": Rpc("backup", "admin", _I.READ, ["/v3/maintenance/snapshot"], _T.OPERATOR | _T.LEARNER),
        "MoveLeader": Rpc(
            "root", "admin", _I.UNKEYED, ["/v3/maintenance/transfer-leadership"], _T.OPERATOR | _T.NO_QUORUM
        ),
        "Downgrade": Rpc("root", "admin", _I.UNKEYED, ["/v3/maintenance/downgrade"], _T.OPERATOR),
    },
    "etcdserverpb.Auth": {
        "AuthEnable": Rpc("root", "admin", _I.KEYED, ["/v3/auth/enable"], _T.NONE),
        "AuthDisable": Rpc("root", "admin", _I.KEYED, ["/v3/auth/disable"], _T.NONE),
        "AuthStatus": Rpc("anybody", "status", _I.READ, ["/v3/auth/status"], _T.NONE),
        "Authenticate": Rpc("anybody", "login", _I.HARMLESS, ["/v3/auth/authenticate"], _T.NONE),
        "UserAdd": Rpc("root", "admin", _I.KEYED, ["/v3/auth/user/add"], _T.NONE),
        "UserGet": Rpc("own_user", "read", _I.READ, ["/v3/auth/user/get"], _T.NONE),
        "UserList": Rpc("root", "read", _I.READ, ["/v3/auth/user/list"], _T.NONE),
        "UserDelete": Rpc("root", "admin", _I.KEYED, ["/v3/auth/user/delete"], _T.NONE),
        "UserChangePassword": Rpc("own_password", "admin", _I.KEYED, ["/v3/auth/user/changepw"], _T.NONE),
        "UserGrantRole": Rpc("root", "admin", _I.KEYED, ["/v3/auth/user/grant"], _T.NONE),
        "UserRevokeRole": Rpc("root", "admin", _I.KEYED, ["/v3/auth/user/revoke"], _T.NONE),
        "RoleAdd": Rpc("root", "admin", _I.KEYED, ["/v3/auth/role/add"], _T.NONE),
        "RoleGet": Rpc("own_role", "read", _I.READ, ["/v3/auth/role/get"], _T.NONE),
        "RoleList": Rpc("root", "read", _I.READ, ["/v3/auth/role/list"], _T.NONE),
        "RoleDelete": Rpc("root", "admin", _I.KEYED, ["/v3/auth/role/delete"], _T.NONE),
        "RoleGrantPermission": Rpc("root", "admin", _I.KEYED, ["/v3/auth/role/grant"], _T.NONE),
        "RoleRevokePermission": Rpc("root", "admin", _I.KEYED, ["/v3/auth/role/revoke"], _T.NONE),
    },
    "v3lockpb.Lock": {
        "Lock": Rpc("inside", "write", _I.UNKEYED, ["/v3/lock/lock"], _T.WAITS),
        "Unlock": Rpc("inside", "write", _I.UNKEYED, ["/v3/lock/unlock"], _T.NONE),
    },
    "v3electionpb.Election": {
        "Campaign": Rpc("inside", "write", _I.UNKEYED, ["/v3/election/campaign"], _T.WAITS),
        "Proclaim": Rpc("inside", "write", _I.UNKEYED, ["/v3/election/proclaim"], _T.NONE),
        "Leader": Rpc("inside", "read", _I.READ, ["/v3/election/leader"], _T.NONE),
        "Observe": Rpc("inside", "read", _I.READ, ["/v3/election/observe"], _T.ENDLESS | _T.UNCOUNTED),
        "Resign": Rpc("inside", "write", _I.UNKEYED, ["/v3/election/resign"], _T.NONE),
    },
    "kvstore.v1.History": {
        "Read": Rpc("range", "read", _I.READ, ["/v3/history/read"], _T.NONE),
        "StateAt": Rpc("range", "read", _I.READ, ["/v3/history/state"], _T.NONE),
        "Diff": Rpc("range", "read", _I.READ, ["/v3/history/diff"], _T.NONE),
        "Follow": Rpc("range", "read", _I.READ, ["/v3/history/follow"], _T.ENDLESS),
        "Budget": Rpc("retention_policy", "admin", _I.KEYED, ["/v3/history/budget"], _T.STEPWISE),
        "Digest": Rpc("every_key", "read", _I.READ, ["/v3/history/digest"], _T.NONE),
        "Erase": Rpc("root", "admin", _I.KEYED, ["/v3/history/erase"], _T.WAITS),
        "Erasures": Rpc("root", "read", _I.READ, ["/v3/history/erasures"], _T.NONE),
    },
    "kvstore.v1.Peers": {
        "List": Rpc("any_user", "status", _I.READ, ["/v3/cluster/peers"], _T.OPERATOR | _T.OWN_STATUS | _T.NO_QUORUM),
        "Top": Rpc("root", "read", _I.READ, ["/v3/cluster/top"], _T.OPERATOR | _T.LEARNER | _T.NO_QUORUM | _T.WAITS),
        "SetVoters": Rpc("root", "admin", _I.UNKEYED, ["/v3/cluster/voters"], _T.OPERATOR),
        "Invite": Rpc("root", "admin", _I.UNKEYED, ["/v3/cluster/member/invite"], _T.OPERATOR),
        "Check": Rpc("root", "read", _I.READ, [], _T.OPERATOR),
        "Repair": Rpc("root", "admin", _I.UNKEYED, [], _T.OPERATOR),
        "Features": Rpc("anybody", "status", _I.READ, ["/v3/cluster/features"], _T.OPERATOR | _T.OWN_STATUS),
        "Time": Rpc("any_user", "status", _I.READ, ["/v3/cluster/time"], _T.OPERATOR | _T.NO_QUORUM),
        "CorrectTime": Rpc("root", "admin", _I.UNKEYED, ["/v3/cluster/time/correct"], _T.OPERATOR),
        "RaiseFeatureLevel": Rpc("root", "admin", _I.HARMLESS, ["/v3/cluster/features/raise"], _T.OPERATOR),
        "Backup": Rpc("backup", "admin", _I.READ, [], _T.OPERATOR | _T.LEARNER),
        "Access": Rpc("any_user", "read", _I.READ, ["/v3/cluster/access"], _T.OPERATOR),
        "SetAccess": Rpc("root", "admin", _I.KEYED, ["/v3/cluster/access/set"], _T.OPERATOR),
    },
    "kvstore.v1.Quotas": {
        "List": Rpc("keys", "read", _I.READ, ["/v3/quotas"], _T.NONE),
        "Set": Rpc("root", "admin", _I.KEYED, ["/v3/quotas/set"], _T.UNLIMITED),
        "Remove": Rpc("root", "admin", _I.KEYED, ["/v3/quotas/remove"], _T.UNLIMITED),
    },
    "kvstore.v1.Tasks": {
        "Submit": Rpc("keys", "write", _I.KEYED, ["/v3/tasks/submit"], _T.STARTS_JOBS | _T.HOT_TASK_IDS),
        "Work": Rpc("by_message", "write", _I.UNKEYED, ["/v3/tasks/work"], _T.VITAL | _T.ENDLESS),
        "Complete": Rpc("keys", "write", _I.KEYED, ["/v3/tasks/complete"], _T.HOT_TASK_IDS),
        "CompleteMany": Rpc("keys", "write", _I.KEYED, ["/v3/tasks/complete/many"], _T.HOT_TASK_IDS),
        "Fail": Rpc("keys", "write", _I.KEYED, ["/v3/tasks/fail"], _T.HOT_TASK_IDS),
        "Cancel": Rpc("keys", "write", _I.KEYED, ["/v3/tasks/cancel"], _T.TASK_IDS),
        "Retry": Rpc("keys", "write", _I.KEYED, ["/v3/tasks/retry"], _T.TASK_IDS),
        "Get": Rpc("keys", "read", _I.READ, ["/v3/tasks/get"], _T.TASK_IDS),
        "Journal": Rpc("keys", "read", _I.READ, ["/v3/tasks/journal"], _T.TASK_IDS),
        "List": Rpc("keys", "read", _I.READ, ["/v3/tasks/list"], _T.NONE),
        "Names": Rpc("keys", "read", _I.READ, ["/v3/tasks/names"], _T.NONE),
        "Queues": Rpc("keys", "read", _I.READ, ["/v3/tasks/queues"], _T.NONE),
        "SetQueue": Rpc("root", "write", _I.KEYED, ["/v3/tasks/queue"], _T.NONE),
        "Schedules": Rpc("keys", "read", _I.READ, ["/v3/tasks/schedules"], _T.NONE),
        "SetSchedule": Rpc("keys", "write", _I.KEYED, ["/v3/tasks/schedule"], _T.STARTS_JOBS),
        "DeleteSchedule": Rpc("keys", "write", _I.KEYED, ["/v3/tasks/schedule/delete"], _T.NONE),
        "Subscriptions": Rpc("keys", "read", _I.READ, ["/v3/subscriptions"], _T.NONE),
        "SetSubscription": Rpc("keys", "write", _I.KEYED, ["/v3/subscriptions/set"], _T.NONE),
        "DeleteSubscription": Rpc("keys", "write", _I.KEYED, ["/v3/subscriptions/delete"], _T.STEPWISE),
        "SkipPruned": Rpc("keys", "write", _I.HARMLESS, ["/v3/subscriptions/skip-pruned"], _T.NONE),
        "SetOrderedSubscription": Rpc("keys", "write", _I.KEYED, ["/v3/subscriptions/set/ordered"], _T.NONE),
        "AddDeadLetter": Rpc("keys", "write", _I.KEYED, ["/v3/subscriptions/deadletter"], _T.NONE),
    },
    "grpc.health.v1.Health": {
        "Check": Rpc("anybody", "status", _I.READ, [], _T.VITAL | _T.OPERATOR | _T.UNLIMITED),
        "List": Rpc("anybody", "status", _I.READ, [], _T.VITAL | _T.OPERATOR | _T.UNLIMITED),
        "Watch": Rpc("anybody", "status", _I.READ, [], _T.VITAL | _T.OPERATOR | _T.UNLIMITED | _T.UNCOUNTED),
    },
    "grpc.reflection.v1alpha.ServerReflection": {
        "ServerReflectionInfo": Rpc("anybody", "status", _I.READ, [], _T.OPERATOR),
    },
    "grpc.reflection.v1.ServerReflection": {
        "ServerReflectionInfo": Rpc("anybody", "status", _I.READ, [], _T.OPERATOR),
    },
}

# By path, such as "/etcdserverpb.KV/Put".
RPCS: Final = {f"/{service}/{name}": rpc for service, rpcs in _SERVICES.items() for name, rpc in rpcs.items()}
KEYED_METHODS: Final = frozenset(path for path, rpc in RPCS.items() if rpc.idempotency is Idempotency.KEYED)


def with_trait(traits: Trait) -> frozenset[str]:
    """Return the paths of the RPCs that have any of these traits."""
    return frozenset(path for path, rpc in RPCS.items() if rpc.traits & traits)


# The methods whose calls take turns while a member is busy (rpc/server/waiting).
TAKE_TURNS: Final = RPCS.keys() - with_trait(Trait.VITAL | Trait.WAITS | Trait.ENDLESS)
# The methods whose calls a member repeats if a change of users or roles overtakes them (store/access/guard.py).
# It cannot repeat a stream, or a call to a generated servicer, which the other services of kvstore.v1 have.
REPEATED: Final = frozenset(
    path for path in RPCS if path.startswith(("/kvstore.v1.Keys/", "/kvstore.v1.Tasks/"))
) - with_trait(Trait.STEPWISE | Trait.ENDLESS)
# The writes of keys, messages and tasks, for which a connection has one line. Revoking a lease deletes its keys.
SHARE_A_LINE: Final = frozenset(
    [path for path, rpc in RPCS.items() if (rpc.access, rpc.audit) == ("keys", "write")]
    + ["/etcdserverpb.Lease/LeaseRevoke"]
)
