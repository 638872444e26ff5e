"""A simulated administrator who changes users and roles during the rest of the workload.

Authentication stays off, so no request is denied. But the user table is replicated like all other state: it must
survive kills, be part of snapshots, and be the same on all members. The log determines its expected final content.
"""

from collections import defaultdict
from typing import Any, Final

from kvstore.common import levels
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.auth_pb2 import Permission
from kvstore.store.state.command import decode_batch
from kvstore.store.state.mvcc.store import load_auth
from raft.types import Entry, EntryKind
from tests.sim.member.raw.base import RawWorkload
from tests.sim.member.raw.client import Client
from tests.sim.member.world import World, until

_NAMES: Final = 3  # how many user, role and key names exist; few, so that changes hit the same ones


class Admins(RawWorkload):
    name = "admins"

    async def run(self) -> None:
        self._client = Client(self.world, 950)
        self._count = 0
        self._added: set[str] = set()  # users whose addition was acknowledged
        while not self.world.calm:
            await self._one()
            await self.think(1)

    async def check(self) -> None:
        world = self.world
        await until(
            lambda: all(one.serves and one.server.store.applied_index == max(world.log) for one in world.members)
        )
        world.complain(*check_users(world, self._added))

    async def _one(self) -> None:
        rng = self.rng
        user = f"admins-user{rng.below(_NAMES)}"
        role = f"admins-role{rng.below(_NAMES)}"
        key = f"key{rng.below(_NAMES)}".encode()
        self._count += 1
        request: Any = rng.choice(
            [
                # A unique name lets the checker match the response with its log entry.
                pb.AuthUserAddRequest(name=f"admins-new{self._count}", options={"no_password": True}),
                pb.AuthUserAddRequest(name=user, options={"no_password": True}),
                pb.AuthUserDeleteRequest(name=user),
                pb.AuthUserGrantRoleRequest(user=user, role=role),
                pb.AuthUserGrantRoleRequest(user=user, role=role),
                pb.AuthUserRevokeRoleRequest(name=user, role=role),
                pb.AuthRoleAddRequest(name=role),
                pb.AuthRoleAddRequest(name=role),
                pb.AuthRoleDeleteRequest(role=role),
                pb.AuthRoleGrantPermissionRequest(name=role, perm=Permission(permType=rng.below(3), key=key)),  # type: ignore[arg-type]
                pb.AuthRoleRevokePermissionRequest(role=role, key=key),
            ]
        )
        method = type(request).__name__.removeprefix("Auth").removesuffix("Request")
        answer = getattr(pb, type(request).__name__.replace("Request", "Response"))
        asked = self._client.ask("auth", rng.choice(self.world.members), request)
        asked.stale = True  # exempt from the check of revision order, since auth changes create no revision
        if await self._client.finish(asked, method, answer, service="Auth") is not None:
            self.world.mark("auth_changed")
            if method == "UserAdd":
                self._added.add(request.name)


class Users:
    """The expected users and roles, computed by replaying the log."""

    def __init__(self, log: dict[int, Entry]) -> None:
        self.users: dict[str, set[str]] = {}
        self.roles: dict[str, dict[bytes, int]] = {}
        self.ever: set[str] = set()
        self._level = 0
        self._refused: set[str] = set()  # the members have a cluster key, so a deleted user's name cannot return
        seen: dict[int, tuple[int, int]] = defaultdict(lambda: (0, 0))
        for index in sorted(log):
            if log[index].kind == EntryKind.COMMAND:
                for request in decode_batch(log[index].data).requests:
                    identity = (request.boot, request.sequence)
                    if identity > seen[request.member]:
                        seen[request.member] = identity
                        self._level = max(self._level, request.feature_level.level)
                        if b"admins-" in request.SerializeToString():  # other workloads have users too
                            self._add(request)

    def _add(self, request: Any) -> None:
        op = request.WhichOneof("op")
        change = getattr(request, op)
        if op == "auth_user_add":
            if change.name not in self._refused:
                self.users.setdefault(change.name, set())
                self.ever.add(change.name)
        elif op == "auth_user_delete":
            if self.users.pop(change.name, None) is not None and self._level >= levels.DELETED_USERS:
                self._refused.add(change.name)
        elif op == "auth_user_grant_role":
            if change.user in self.users and change.role in self.roles:
                self.users[change.user].add(change.role)
        elif op == "auth_user_revoke_role":
            self.users.get(change.name, set()).discard(change.role)
        elif op == "auth_role_add":
            self.roles.setdefault(change.name, {})
        elif op == "auth_role_delete":
            if self.roles.pop(change.role, None) is not None:
                for roles in self.users.values():
                    roles.discard(change.role)
        elif op == "auth_role_grant_permission":
            if change.name in self.roles:
                self.roles[change.name][change.perm.key] = change.perm.permType
        elif op == "auth_role_revoke_permission":
            self.roles.get(change.role, {}).pop(change.key, None)


def check_users(world: World, added: set[str]) -> list[str]:
    """Check that each member's auth table matches the log, in memory and on disk, and that no added user is lost."""
    truth = Users(world.log)
    lost = sorted(added - truth.ever)
    found = [f"the addition of {user} was acknowledged and is not in the log" for user in lost]
    for member in world.members:
        assert member.server is not None
        store = member.server.store
        kept = load_auth(store.engine)
        for what, table in (("shows", store.auth), ("has rows of", kept)):
            users = {user: set(one.roles) for user, one in _own(table.users)}
            roles = {role: {one.key: one.permType for one in of.keyPermission} for role, of in _own(table.roles)}
            if (users, roles) != (truth.users, truth.roles):
                found.append(
                    f"{member.name} {what} other users or roles than its log gives\n"
                    f"{users} and {roles}, not {truth.users} and {truth.roles}"
                )
        if store.auth.revision != kept.revision:
            found.append(f"{member.name} shows auth revision {store.auth.revision}, its row says {kept.revision}")
    return found


def _own(table: dict[str, Any]) -> list[tuple[str, Any]]:
    return [item for item in table.items() if item[0].startswith("admins-")]
