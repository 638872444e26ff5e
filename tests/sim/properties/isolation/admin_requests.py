"""Root's changes of users and permissions, and the administrative requests that other users try."""

from collections.abc import Callable, Iterator
from typing import Final

from kvstore.pb import rpc_pb2 as rpc
from kvstore.pb.auth_pb2 import Permission
from kvstore.pb.history_pb2 import HistoryBudget, HistoryBudgetRequest
from kvstore.pb.tasks_pb2 import TaskSetQueueRequest
from tests.sim.properties.isolation.member import empty_request
from tests.sim.properties.isolation.model import QUEUE_KEYS, SUBSCRIPTION_KEYS, Span, User, prefix, queue_key
from tests.sim.properties.isolation.task_requests import CONSUMED
from tests.sim.properties.isolation.world import EVERY_KEY, QUEUES, Request, World

NAMES: Final = ("ann", "bob", "eve")  # each user begins with the role of the same name


def _methods(service: str, names: str) -> list[str]:
    return [f"{service}/{name}" for name in names.split()]


FOR_USERS: Final = (
    *("Cluster/MemberList", "History/Budget", "Quotas/List"),
    *_methods("Maintenance", "Status Alarm"),
    *_methods("Peers", "List Time"),
)
FOR_ROOT: Final = (
    *_methods("Auth", "AuthEnable AuthDisable UserList RoleList"),
    *_methods("Cluster", "MemberAdd MemberRemove MemberUpdate MemberPromote"),
    *_methods("History", "Erase Erasures"),
    *_methods("Maintenance", "Defragment Hash HashKV Snapshot MoveLeader Downgrade"),
    *_methods("Peers", "SetVoters Invite Check Repair CorrectTime RaiseFeatureLevel SetAccess Backup Top"),
    *_methods("Quotas", "Set Remove"),
)


def _grantable(world: World) -> list[Span]:
    queues = [(queue_key(queue), b"") for queue in (*QUEUES, *CONSUMED)]
    wide = [prefix(QUEUE_KEYS), prefix(SUBSCRIPTION_KEYS), (queue_key("kvstore/backup"), b"")]
    return [*world.spans, *queues * 3, *wide, *([EVERY_KEY] if world.chance(0.3) else [])]


def _grant(world: World, role: str) -> Request:
    key, end = world.rng.choice(_grantable(world))
    kind = world.rng.choice([Permission.READ, Permission.WRITE, *[Permission.READWRITE] * 4])
    message = rpc.AuthRoleGrantPermissionRequest(name=role, perm=Permission(permType=kind, key=key, range_end=end))
    return _by_root("Auth/RoleGrantPermission", message, lambda: world.roles[role].update({(key, end): kind}))


def _revoke(world: World, role: str) -> Request:
    key, end = span = world.rng.choice(list(world.roles[role]))
    message = rpc.AuthRoleRevokePermissionRequest(role=role, key=key, range_end=end)
    return _by_root("Auth/RoleRevokePermission", message, lambda: world.roles[role].pop(span))


def _add_role(world: World, role: str) -> Request:
    return _by_root("Auth/RoleAdd", rpc.AuthRoleAddRequest(name=role), lambda: world.roles.update({role: {}}))


def _delete_role(world: World, role: str) -> Request:
    def forget() -> None:
        for roles in (world.roles, *[user.roles for user in world.users.values()]):
            roles.pop(role, None)

    return _by_root("Auth/RoleDelete", rpc.AuthRoleDeleteRequest(role=role), forget)


def _new_password(world: World) -> str:
    return world.marker(lambda _: False).decode()


def _add_user(world: World, name: str) -> Request:
    user = User(name, _new_password(world))
    message = rpc.AuthUserAddRequest(name=name, password=user.password)
    return _by_root("Auth/UserAdd", message, lambda: world.users.update({name: user}))


def _delete_user(world: World, name: str) -> Request:
    message = rpc.AuthUserDeleteRequest(name=name)
    return _by_root("Auth/UserDelete", message, lambda: setattr(world.users.pop(name), "exists", False))


def _change_password(world: World, name: str) -> Request:
    message = rpc.AuthUserChangePasswordRequest(name=name, password=_new_password(world))
    return _by_root(
        "Auth/UserChangePassword", message, lambda: setattr(world.users[name], "password", message.password)
    )


def _grant_role(world: World, name: str, role: str) -> Request:
    message = rpc.AuthUserGrantRoleRequest(user=name, role=role)
    roles = world.users[name].roles
    return _by_root("Auth/UserGrantRole", message, lambda: roles.update({role: world.roles.get(role, {})}))


def _revoke_role(world: World, name: str, role: str) -> Request:
    message = rpc.AuthUserRevokeRoleRequest(name=name, role=role)
    return _by_root("Auth/UserRevokeRole", message, lambda: world.users[name].roles.pop(role))


def _by_root(method: str, message: object, on_accepted: Callable[[], object] | None = None) -> Request:
    return Request(method, message, True, on_accepted=on_accepted)


def missing_accounts(world: World) -> Iterator[Request]:
    """Yield the requests that add the missing users and roles. Send each request before taking the next."""
    for name in NAMES:
        if name not in world.roles:
            yield _add_role(world, name)
            for _ in range(world.rng.randint(5, 12)):
                yield _grant(world, name)
        if name not in world.users:
            yield _add_user(world, name)
        if name not in world.users[name].roles:
            yield _grant_role(world, name, name)


def change(world: World) -> Request:
    """Return a change that only root may make."""
    rng = world.rng
    name = rng.choice(NAMES)
    role = rng.choice(NAMES)
    if name not in world.users:
        return _add_user(world, name)
    if role not in world.roles:
        return _add_role(world, role)
    user = world.users[name]
    queue = rng.choice([*QUEUES, *CONSUMED])
    other_role = "root" if user.is_root or world.chance(0.2) else role
    toggle_role = _revoke_role if other_role in user.roles else _grant_role
    pause = TaskSetQueueRequest(name=queue, paused=queue not in world.state.paused and world.chance(0.3))
    weighted = [
        (6, _grant(world, role)),
        (5, _revoke(world, role) if world.roles[role] else _grant(world, role)),
        (3, toggle_role(world, name, other_role)),
        (1.5, _change_password(world, name)),
        (1.5, _delete_user(world, name)),
        (0.5, _delete_role(world, role)),
        (1, _by_root("Tasks/SetQueue", pause)),
        (0.5, _by_root("KV/Compact", rpc.CompactionRequest(revision=max(1, world.state.revision - 10)))),
    ]
    return rng.choices([request for _, request in weighted], [weight for weight, _ in weighted])[0]


def usurp(world: World, user: User) -> Request:
    """Return one of root's changes for another user to attempt, which must be denied."""
    if user.is_root:
        return inspect(world, user)
    request = change(world)
    return Request(request.method, request.message, False)


def survey(world: World, user: User) -> list[Request]:
    """Return a request for each method that no other generator covers. For root, destructive ones are left out."""
    name = world.rng.choice(NAMES)
    harmless = [
        *[Request(method, empty_request(method), user.exists) for method in FOR_USERS],
        Request("Auth/AuthStatus", rpc.AuthStatusRequest(), True),
        Request("Peers/Features", empty_request("Peers/Features"), True),
        Request("Auth/UserGet", rpc.AuthUserGetRequest(name=name), user.is_root or user is world.users.get(name)),
        Request("Auth/RoleGet", rpc.AuthRoleGetRequest(role=name), user.is_root or name in user.roles),
        Request("Auth/Authenticate", rpc.AuthenticateRequest(name=name, password="a guess"), False),
    ]
    if user.is_root:
        return harmless
    messages = {method: empty_request(method) for method in FOR_ROOT}
    messages["Cluster/MemberAdd"].peerURLs.append("http://other:2380")
    messages["History/Erase"].key = b"a"
    messages["Maintenance/Alarm"] = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, alarm=rpc.NOSPACE)
    messages["History/Budget"] = HistoryBudgetRequest(budget=HistoryBudget(bytes=1))
    return harmless + [Request(method, message, False) for method, message in messages.items()]


def inspect(world: World, user: User) -> Request:
    return world.rng.choice(survey(world, user))


WEIGHTS: Final = {usurp: 2, inspect: 2}
