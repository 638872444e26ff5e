"""The login of a stream, which may stay open for days.

A stream presents its token once. Its first use binds the login to the token's user, and each later use checks only that
this user still exists and has the same password.
"""

from typing import Final, Protocol, final

from kvstore.auth.table import AuthTable, Identity
from kvstore.errors import (
    Code,
    KvError,
)
from kvstore.rpc.server.base import Caller

# The code is UNAVAILABLE so that etcd's clients open another stream, for which they log in again.
LOGGED_OUT: Final = KvError(
    Code.UNAVAILABLE, "kvstore: the credentials of this stream are no longer valid; log in again"
)


class Identifier(Protocol):
    """What a login needs from its member's authentication."""

    @property
    def table(self) -> AuthTable: ...

    def identify(self, caller: Caller) -> Identity: ...

    def expire_with_oidc_token(self, login: Login, caller: Caller) -> None: ...


@final
class Login:
    """The logged-in user of a stream.

    The login ends when the user is deleted or gets a new password. It outlives a member's token, but not an OIDC token.
    """

    def __init__(self, auth: Identifier, caller: Caller) -> None:
        self._auth = auth
        self._caller = caller
        self.user = ""
        self.has_ended = False
        self._password_hash = b""  # salted, so it also reveals if the user was deleted and recreated

    def identity(self) -> Identity:
        """Return the stream's identity according to the current users and roles. Raises KvError."""
        table = self._auth.table
        if not table.enabled:
            return self._auth.identify(self._caller)

        if not self.user:
            self._bind_user(table)
        user = table.users.get(self.user)
        if user is None or user.password != self._password_hash or self.has_ended:
            raise LOGGED_OUT.fresh()
        return Identity(self.user, table.revision)

    def _bind_user(self, table: AuthTable) -> None:
        identity = self._auth.identify(self._caller)
        refused = table.refuse_stale(identity)
        if refused is not None:
            raise refused.fresh()
        self._auth.expire_with_oidc_token(self, self._caller)
        self.user = identity.user
        self._password_hash = table.users[identity.user].password
