"""Logs a user in: checks the password, and issues a token.

The password check is slow, and users or roles may change meanwhile. So each login goes through the log with the
revision of the users and roles that it has checked, and is repeated if the state machine finds that revision outdated.
"""

from typing import Final, final

import structlog

from kvstore.auth import tokens
from kvstore.auth.table import AuthTable, Identity
from kvstore.errors import (
    AUTH_FAILED,
    AUTH_NOT_ENABLED,
    AUTH_OLD_REVISION,
    NO_PASSWORD_USER,
    KvError,
)
from kvstore.pb.command_pb2 import Authenticate
from kvstore.store.access.jwt_keys import JwtKeys
from kvstore.store.access.passwords import Passwords
from kvstore.store.replica import Replica
from kvstore.store.state.command import Op

log = structlog.get_logger(__name__)

LOGIN_ATTEMPTS: Final = 5  # a login is retried if users or roles change during its password check


@final
class Authenticator:
    def __init__(self, replica: Replica, passwords: Passwords, jwt_keys: JwtKeys | None) -> None:
        self._replica = replica
        self._passwords = passwords
        self._jwt_keys = jwt_keys  # None if this member issues simple tokens

    async def log_in(self, name: str, password: str) -> str:
        """Check the password and return a token. Raises KvError. Call it after a read barrier."""
        for _ in range(LOGIN_ATTEMPTS):
            table = self._replica.store.auth
            if not table.enabled:
                raise AUTH_NOT_ENABLED.fresh()
            await self.check_password(table, name, password)
            try:
                return await self._token_for(Identity(name, table.revision))
            except KvError as error:
                # Users or roles changed during the password check. The password may have changed too, so retry.
                if error != AUTH_OLD_REVISION:
                    raise
        raise AUTH_OLD_REVISION.fresh()

    async def check_password(self, table: AuthTable, name: str, password: str) -> None:
        """Raise KvError unless this is the user's password."""
        user = table.users.get(name)
        if user is not None and user.options.no_password:
            raise NO_PASSWORD_USER.fresh()
        # An unknown user is checked too, so that the duration does not reveal which names exist.
        if not await self._passwords.fits(password, b"" if user is None else user.password):
            # A name that is not a user's may be a password that was typed into the wrong field.
            log.warning("login failed", user="" if user is None else name)
            raise AUTH_FAILED.fresh()

    async def _token_for(self, identity: Identity) -> str:
        """Issue a token. Raises AUTH_OLD_REVISION if users or roles have changed since `identity.revision`."""
        if self._jwt_keys is None:
            return await self._issue_simple_token(identity)
        return await self._issue_jwt(identity, self._jwt_keys)

    async def _issue_simple_token(self, identity: Identity) -> str:
        random_part = tokens.draw()
        await self._propose(Authenticate(user=identity.user, token=tokens.digest(random_part)), identity.revision)
        return f"{random_part}.{self._replica.store.applied_index}"

    async def _issue_jwt(self, identity: Identity, keys: JwtKeys) -> str:
        # A JWT is not stored. The login is proposed only to have its revision checked.
        await self._propose(Authenticate(user=identity.user), identity.revision)
        signer = keys.tokens
        now_seconds = self._replica.agreed_time() / 1e9
        epoch = self._replica.store.epoch.id
        return await self._passwords.run(lambda: signer.issue(identity, now_seconds, epoch))  # slow, so in a thread

    async def _propose(self, login: Authenticate, auth_revision: int) -> None:
        await self._replica.propose_one(Op.AUTHENTICATE, login.SerializeToString(), auth_revision=auth_revision)
