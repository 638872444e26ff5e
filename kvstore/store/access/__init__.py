"""Authentication on a member, for the RPC server, the services and the gateway.

    callers.py         identifies the user of a call
    guard.py           checks that user's permissions before a handler runs
    authenticator.py   checks passwords and issues tokens
    login.py           keeps track of the user of a long stream
    jwt_keys.py        reloads the keys of --auth-token=jwt

`Auth` assembles these parts. kvstore/auth/DESIGN.md lists what a service must do.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final, final

import structlog

from kvstore.auth.changes import TokenChange
from kvstore.auth.settings import AuthSettings
from kvstore.auth.table import AuthTable
from kvstore.auth.tokens import SimpleTokens
from kvstore.errors import LOGINS_OFF, NOT_APPLIED
from kvstore.store.access.authenticator import Authenticator
from kvstore.store.access.callers import Callers
from kvstore.store.access.guard import HELD_BYTES_MAX, REPEATS_MAX, PermissionGuard
from kvstore.store.access.jwt_keys import JwtKeys, jwt_tokens
from kvstore.store.access.login import LOGGED_OUT, Login
from kvstore.store.access.passwords import Passwords
from kvstore.store.replica import Replica

if TYPE_CHECKING:
    from kvstore.store.access.issuer import Issuers

__all__ = ["HELD_BYTES_MAX", "LOGGED_OUT", "REPEATS_MAX", "Auth", "Login", "jwt_tokens"]

log = structlog.get_logger(__name__)

EXPIRY_POLL_SECONDS: Final = 1.0  # how often the OIDC tokens of open streams are checked


@final
class Auth:
    """Identifies callers, checks their permissions before a handler runs, and issues tokens."""

    def __init__(self, replica: Replica, settings: AuthSettings) -> None:
        """Raises ValueError or OSError when the keys of --auth-token cannot be used."""
        self._replica = replica
        self._store = replica.store
        self._is_required = settings.is_required
        self._jwt_keys = None if settings.jwt is None else JwtKeys(settings.jwt)
        self._issuers = _oidc_issuers(replica, settings)
        self._simple_tokens = SimpleTokens(settings.token_ttl)
        self.passwords = Passwords(settings.bcrypt_cost)

        # The methods of the parts are bound here, so that a request pays for no forwarding call.
        self.callers = Callers(replica, self._simple_tokens, self._jwt_keys, self._issuers, settings)
        self.identify = self.callers.identify
        self.delegate = self.callers.delegate
        self.expire_with_oidc_token = self.callers.expire_with_oidc_token

        self._guard = PermissionGuard(replica, self.callers)
        self.admit = self._guard.admit
        self.check = self._guard.check
        self.open = self._guard.open
        self.learn_permissions = self._guard.wait_for_permissions

        authenticator = Authenticator(replica, self.passwords, self._jwt_keys)
        self.log_in = authenticator.log_in
        self.check_password = authenticator.check_password

        # Callbacks that run when users or roles change, before any later write is sent to a client. They must not
        # raise.
        self.on_change: list[Callable[[], None]] = []
        self._announced_table = self.table
        self._store.on_swap += (self.drop_simple_tokens, self._announce_new_table)

    @property
    def table(self) -> AuthTable:
        """Users and roles in the state that a read would see now."""
        return self._store.auth

    @property
    def is_on(self) -> bool:
        """Whether callers are checked. If only this member requires that, `identify` refuses some or all of them."""
        return self.callers.are_checked

    @property
    def is_missing(self) -> bool:
        """Whether authentication is off although this member requires it."""
        return self._is_required and not self._store.auth.enabled

    def start(self, spawn: Callable[[Coroutine[Any, Any, None]], object]) -> None:
        if self._jwt_keys is not None:
            spawn(self._jwt_keys.follow_files())
        if self._issuers is not None:
            for issuer in self._issuers.by_url.values():
                spawn(issuer.run())
            spawn(self._expire_oidc_logins())

    async def stop(self) -> None:
        self.passwords.stop()
        await self._guard.stop()

    # Changes of tokens, users and roles

    def changed(self, changes: list[TokenChange]) -> None:
        """Take note of applied entries that have changed tokens, users or roles."""
        self._simple_tokens.changed(changes, self._replica.now())
        self._announce_new_table()

    def drop_simple_tokens(self) -> None:
        """Drop all simple tokens, because this member cannot tell whether they are still valid."""
        self._simple_tokens.clear()

    def _announce_new_table(self) -> None:
        """Run the callbacks in `on_change` if users or roles have changed since the last call."""
        before = self._announced_table
        self._announced_table = self.table
        if before.enabled and self.is_missing:
            log.error("refusing all clients", reason=LOGINS_OFF.message.removeprefix(NOT_APPLIED))
        if self.table is not before:
            self._run_callbacks()

    async def _expire_oidc_logins(self) -> None:
        while True:
            await asyncio.sleep(EXPIRY_POLL_SECONDS)
            if self.callers.end_expired_logins():
                self._run_callbacks()

    def _run_callbacks(self) -> None:
        if self.is_on:
            for callback in self.on_change:
                callback()


def _oidc_issuers(replica: Replica, settings: AuthSettings) -> Issuers | None:
    if settings.oidc is None:
        return None
    from kvstore.store.access import issuer  # imported late, since it loads the cryptography package

    return issuer.Issuers(settings.issuers, replica.config.data_dir)
