"""AuthTable: the users and roles at one point of the log, and what they are allowed to do.

A table never changes. Applying a log entry that changes users or roles creates a new table (changes.py), which becomes
visible together with the write batch that holds its rows. So the permissions for a read always come from the same state
as the data. The rows are:

    state        -> enabled, revision
    strict       -> (empty) present while workers need write permission
    gone/ NAME   -> UserDelete, for a deleted user that may still have a certificate of a cluster key
    role/ NAME   -> authpb.Role
    user/ NAME   -> authpb.User, the password as its bcrypt string

The store keeps these rows under a prefix of its own (AUTH in kvstore/store/state/mvcc/schema.py).

The revision begins at 1 and grows with each change. A caller's identity carries the revision at which it was
established. If the table has changed since, requests for keys are refused and the client must authenticate again, as in
etcd.

Each `refuse_*` returns None or the reason for a refusal. While authentication is off, nothing is refused.

An empty `range_end` means a single key, as in etcd's requests. In an interval [low, high), None means no upper end.
"""

from collections.abc import Iterable, Mapping
from struct import Struct
from typing import Final, NamedTuple, final

from kvstore.auth.ranges import Interval, Ranges
from kvstore.common.key_ranges import range_bounds
from kvstore.errors import AUTH_OLD_REVISION, PERMISSION_DENIED, USER_EMPTY, KvError
from kvstore.pb.auth_pb2 import Permission, Role, User
from kvstore.pb.command_pb2 import UserDelete

ROOT: Final = "root"  # name of the superuser role, and of the user that must exist before auth is enabled
BACKUP_ROLE: Final = "kvstore/backup"  # the role that may download snapshots and backups

STATE_ROW: Final = b"state"
WORKERS_NEED_WRITE_ROW: Final = b"strict"
_DELETED: Final = b"gone/"
_ROLE: Final = b"role/"
_USER: Final = b"user/"
_STATE: Final = Struct(">?Q")  # enabled, revision
_LOWEST_KEY: Final = b"\0"

READS: Final = frozenset((Permission.READ, Permission.READWRITE))
WRITES: Final = frozenset((Permission.WRITE, Permission.READWRITE))


def user_row(name: str) -> bytes:
    return _USER + name.encode()


def deleted_row(name: str) -> bytes:
    return _DELETED + name.encode()


def role_row(name: str) -> bytes:
    return _ROLE + name.encode()


class Identity(NamedTuple):
    """The user that a request comes from."""

    user: str = ""
    revision: int = 0  # the auth revision at which the user was identified; 0 for an unidentified caller


NOBODY: Final = Identity()
# The identity of a member's internal requests. It is always accepted, because the root user exists whenever
# authentication is on, and this auth revision is too high to ever become stale.
MEMBER: Final = Identity(ROOT, 2**62)


class _Allowed(NamedTuple):
    """The keys that a user's roles together allow."""

    is_root: bool
    read: Ranges
    write: Ranges
    either: Ranges  # readable or writable


@final
class AuthTable:
    __slots__ = ("_allowed_by_user", "deleted", "enabled", "revision", "roles", "users", "workers_need_write")

    def __init__(
        self,
        enabled: bool = False,
        revision: int = 1,
        users: Mapping[str, User] | None = None,
        roles: Mapping[str, Role] | None = None,
        workers_need_write: bool = False,
        deleted: Mapping[str, UserDelete] | None = None,
    ) -> None:
        self.workers_need_write = workers_need_write
        self.enabled = enabled
        self.revision = revision
        self.users = users or {}
        self.roles = roles or {}
        self.deleted = deleted or {}
        self._allowed_by_user: dict[str, _Allowed] = {}  # cached at each user's first request

    def __repr__(self) -> str:
        return f"AuthTable(enabled={self.enabled}, revision={self.revision}, {len(self.users)} users)"

    @classmethod
    def from_rows(cls, rows: Iterable[tuple[bytes, bytes]]) -> AuthTable:
        """Build the table from its stored rows. Raises struct.error or DecodeError if a row is corrupt."""
        enabled = False
        revision = 1
        workers_need_write = False
        users: dict[str, User] = {}
        roles: dict[str, Role] = {}
        deleted: dict[str, UserDelete] = {}
        for row, value in rows:
            if row == STATE_ROW:
                enabled, revision = _STATE.unpack(value)
            elif row == WORKERS_NEED_WRITE_ROW:
                workers_need_write = True
            elif row.startswith(_USER):
                users[row[len(_USER) :].decode()] = User.FromString(value)
            elif row.startswith(_ROLE):
                roles[row[len(_ROLE) :].decode()] = Role.FromString(value)
            elif row.startswith(_DELETED):
                deleted[row[len(_DELETED) :].decode()] = UserDelete.FromString(value)
        return cls(enabled, revision, users, roles, workers_need_write, deleted)

    def state_row(self) -> bytes:
        return _STATE.pack(self.enabled, self.revision)

    # Permission checks

    def is_root(self, name: str) -> bool:
        user = self.users.get(name)
        return user is not None and ROOT in user.roles

    def refuse_user(self, who: Identity) -> KvError | None:
        """Refuse every caller who is not an existing user."""
        if not self.enabled:
            return None
        if not who.user:
            return USER_EMPTY
        if who.user not in self.users:
            return PERMISSION_DENIED
        return None

    def refuse_root(self, who: Identity) -> KvError | None:
        """Refuse every caller who lacks the root role.

        As in etcd, a stale auth revision is accepted here. Admin commands raise the auth revision, so otherwise each
        command could invalidate the administrator's identity for the next command.
        """
        if not self.enabled:
            return None
        if not who.user:
            return USER_EMPTY
        if not self.is_root(who.user):
            return PERMISSION_DENIED
        return None

    def refuse_backup(self, who: Identity) -> KvError | None:
        """Refuse every caller who has neither the backup role nor the root role."""
        user = self.users.get(who.user)
        if user is not None and BACKUP_ROLE in user.roles:
            return None
        return self.refuse_root(who)

    def refuse_read(self, who: Identity, key: bytes, range_end: bytes = b"") -> KvError | None:
        return self._refuse_keys(who, key, range_end, write=False)

    def refuse_write(self, who: Identity, key: bytes, range_end: bytes = b"") -> KvError | None:
        return self._refuse_keys(who, key, range_end, write=True)

    def refuse_stale(self, who: Identity) -> KvError | None:
        """Refuse a caller who is unknown or whose auth revision is stale. This is the first check of a KV request."""
        if not self.enabled:
            return None
        if not who.revision or not who.user:
            return USER_EMPTY
        if who.revision < self.revision:
            return AUTH_OLD_REVISION
        if who.user not in self.users:
            return PERMISSION_DENIED
        return None

    def readable(self, name: str, low: bytes, high: bytes | None, *, or_writable: bool = False) -> list[Interval]:
        """Return the parts of [low, high) that the user may read, in order.

        With `or_writable`, the result also includes the parts that the user may only write.
        """
        if not self.enabled or self.is_root(name):
            return [(low, high)]
        allowed = self._allowed_of(name)
        if allowed is None:
            return []
        ranges = allowed.either if or_writable else allowed.read
        return ranges.within(low, high)

    def writable(self, name: str) -> list[Interval]:
        """Return the ranges that the user may write, in order."""
        if not self.enabled or self.is_root(name):
            return [(_LOWEST_KEY, None)]
        allowed = self._allowed_of(name)
        if allowed is None:
            return []
        return allowed.write.within(_LOWEST_KEY, None)

    def may_only_read_some(self, name: str, low: bytes, high: bytes) -> bool:
        """Whether the user may read a key of [low, high) without being allowed to write it."""
        allowed = self._allowed_of(name)
        if allowed is None or allowed.is_root:
            return False
        return not all(allowed.write.covers(*part) for part in allowed.read.within(low, high))

    def may_write_everything(self, name: str) -> bool:
        allowed = self._allowed_of(name)
        if allowed is None:
            return False
        return allowed.is_root or allowed.write.is_everything

    def writable_until(self, name: str, key: bytes) -> bytes | None:
        """Return the first key after `key` that the user may not write, or None. `key` itself must be writable."""
        allowed = self._allowed_of(name)
        if allowed is None or allowed.is_root:
            return None
        return allowed.write.end_of(key)

    def _refuse_keys(self, who: Identity, key: bytes, range_end: bytes, write: bool) -> KvError | None:
        if not self.enabled:
            return None
        refused = self.refuse_stale(who)
        if refused is not None:
            return refused

        allowed = self._allowed_of(who.user)
        assert allowed is not None, "refuse_stale lets only known users pass"
        if allowed.is_root:
            return None
        ranges = allowed.write if write else allowed.read
        low, high = range_bounds(key, range_end)
        if not ranges.covers(low, high):
            return PERMISSION_DENIED
        return None

    def _allowed_of(self, name: str) -> _Allowed | None:
        allowed = self._allowed_by_user.get(name)
        if allowed is None:
            user = self.users.get(name)
            if user is None:
                return None
            allowed = self._combine_roles(user)
            self._allowed_by_user[name] = allowed
        return allowed

    def _combine_roles(self, user: User) -> _Allowed:
        readable: list[Interval] = []
        writable: list[Interval] = []
        for name in user.roles:
            role = self.roles.get(name)
            if role is None:  # the root role need not exist
                continue
            for permission in role.keyPermission:
                interval = range_bounds(permission.key, permission.range_end)
                if permission.permType in READS:
                    readable.append(interval)
                if permission.permType in WRITES:
                    writable.append(interval)

        return _Allowed(
            is_root=ROOT in user.roles,
            read=Ranges(readable),
            write=Ranges(writable),
            either=Ranges(readable + writable),
        )
