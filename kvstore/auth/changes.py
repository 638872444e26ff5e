"""Holds the changes that a group of log entries makes to users and roles, until they are committed."""

from collections.abc import Mapping
from typing import NamedTuple, final

from kvstore.auth.table import STATE_ROW, WORKERS_NEED_WRITE_ROW, AuthTable, deleted_row, role_row, user_row
from kvstore.pb.auth_pb2 import Role, User
from kvstore.pb.command_pb2 import UserDelete


class TokenChange(NamedTuple):
    """A notice that a token was issued or that tokens were revoked.

    Tokens are not replicated state, so these notices are how the member's token store learns of changes.
    """

    user: str | None  # None revokes the tokens of all users
    token: bytes = b""  # digest of the user's new token, or empty to revoke all of the user's tokens
    time: int = 0  # the time of the log entry, in nanoseconds


@final
class AuthChanges:
    """Collects uncommitted changes to users and roles.

    `table` is the state that the next request sees. `rows` is what the commit will write; None deletes a row.
    """

    __slots__ = ("rows", "table", "tokens")

    def __init__(self, table: AuthTable) -> None:
        self.table = table
        self.rows: dict[bytes, bytes | None] = {}
        self.tokens: list[TokenChange] = []

    # These methods increment the auth revision, except those that change no permissions.

    def put_user(self, user: User) -> None:
        self._replace_table(users=self._write_users([user]))

    def delete_user(self, name: str) -> None:
        self.rows[user_row(name)] = None
        self._replace_table(users={other: user for other, user in self.table.users.items() if other != name})

    def remember_deletion(self, deletion: UserDelete) -> None:
        self.rows[deleted_row(deletion.name)] = deletion.SerializeToString(deterministic=True)
        self._replace_table(deleted={**self.table.deleted, deletion.name: deletion}, new_revision=False)

    def forget_deletion(self, name: str) -> None:
        self.rows[deleted_row(name)] = None
        others = {other: deletion for other, deletion in self.table.deleted.items() if other != name}
        self._replace_table(deleted=others, new_revision=False)

    def put_role(self, role: Role) -> None:
        self.rows[role_row(role.name.decode())] = role.SerializeToString(deterministic=True)
        self._replace_table(roles={**self.table.roles, role.name.decode(): role})

    def delete_role(self, name: str, grantees: list[User]) -> None:
        """Delete a role. `grantees` are the users who had it, with the role already removed."""
        self.rows[role_row(name)] = None
        roles = {other: role for other, role in self.table.roles.items() if other != name}
        self._replace_table(users=self._write_users(grantees), roles=roles)

    def set_workers_need_write(self, is_on: bool) -> None:
        self.rows[WORKERS_NEED_WRITE_ROW] = b"" if is_on else None  # the row's existence is the setting
        self._replace_table(workers_need_write=is_on)

    def enable(self) -> None:
        self._replace_table(enabled=True, new_revision=False)

    def disable(self) -> None:
        self.tokens.append(TokenChange(user=None))
        self._replace_table(enabled=False)

    def skip_to(self, revision: int) -> None:
        """Advance the auth revision to at least `revision`, which outdates every JWT."""
        self._replace_table(revision_min=revision)

    def revoke_tokens(self, user: str) -> None:
        self.tokens.append(TokenChange(user))

    def _write_users(self, users: list[User]) -> Mapping[str, User]:
        """Write the rows of these users, and return a copy of the table's users that includes the changes."""
        all_users = dict(self.table.users)
        for user in users:
            name = user.name.decode()
            self.rows[user_row(name)] = user.SerializeToString(deterministic=True)
            all_users[name] = user
        return all_users

    def _replace_table(
        self,
        users: Mapping[str, User] | None = None,
        roles: Mapping[str, Role] | None = None,
        enabled: bool | None = None,
        new_revision: bool = True,
        workers_need_write: bool | None = None,
        revision_min: int = 0,
        deleted: Mapping[str, UserDelete] | None = None,
    ) -> None:
        """Replace the table with a copy in which the arguments that are not None have changed."""
        before = self.table
        self.table = AuthTable(
            enabled=before.enabled if enabled is None else enabled,
            revision=max(before.revision + 1, revision_min) if new_revision else before.revision,
            users=before.users if users is None else users,
            roles=before.roles if roles is None else roles,
            deleted=before.deleted if deleted is None else deleted,
            workers_need_write=before.workers_need_write if workers_need_write is None else workers_need_write,
        )
        self.rows[STATE_ROW] = self.table.state_row()
