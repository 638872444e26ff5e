"""Identifies the user of a call, by its token or else by its client certificate. There are four kinds of token.

simple      "RANDOM.INDEX", issued through the log; a member knows it once it has applied the entry INDEX
JWT         signed by a member; replaces simple tokens with --auth-token=jwt
OIDC        signed by an outside issuer
delegated   stands for a caller in the calls that this member makes on that caller's behalf

A `Login` remembers who opened a stream or a long call, so that it can go on after a member's token has expired.

A simple token expires after a time without use, for which it needs this member's monotonic clock and the time of the
last log entry. JWT and OIDC tokens name a date, which is compared with the time that the voters agree on.
"""

from typing import TYPE_CHECKING, Final, final
from weakref import WeakKeyDictionary, WeakValueDictionary

from kvstore.auth import tokens
from kvstore.auth.settings import AuthSettings
from kvstore.auth.table import NOBODY, AuthTable, Identity
from kvstore.auth.tokens import SimpleTokens
from kvstore.common.urls import is_local_peer
from kvstore.errors import (
    INVALID_AUTH_TOKEN,
    LOGINS_OFF,
    STRANGER,
    KvError,
    token_refused,
)
from kvstore.rpc.server.base import Caller
from kvstore.store.access.jwt_keys import JwtKeys
from kvstore.store.access.login import Login
from kvstore.store.replica import Replica, try_linearizable

if TYPE_CHECKING:
    from kvstore.auth.oidc import Verified
    from kvstore.store.access.issuer import Issuers

WAITING_MAX: Final = 1000  # maximum number of calls waiting for the entry that issued their token to be applied
TOKEN_WAIT_SECONDS: Final = 5.0  # how long a call waits for this member to apply the entry that issued its token
BEARER: Final = "bearer "  # in any case (RFC 9110)
_NS_PER_SECOND: Final = 1e9


@final
class Callers:
    """Tells who is calling. It also waits for tokens that are too new for this member, and ends expired logins."""

    def __init__(
        self,
        replica: Replica,
        simple_tokens: SimpleTokens,
        jwt_keys: JwtKeys | None,
        issuers: Issuers | None,
        settings: AuthSettings,
    ) -> None:
        self._replica = replica
        self._store = replica.store
        self._simple_tokens = simple_tokens
        self._jwt_keys = jwt_keys  # None if this member issues simple tokens
        self._issuers = issuers  # None without OIDC
        self._by_certificate = settings.by_certificate
        self._is_required = settings.is_required
        self._refuses_strangers = settings.refuses_strangers
        # Both dictionaries are weak: an item disappears when the call or stream that owns its Login drops it.
        self._delegated: WeakValueDictionary[str, Login] = WeakValueDictionary()  # the logins from `delegate`, by token
        self._oidc_logins: WeakKeyDictionary[Login, Verified] = WeakKeyDictionary()  # the logins with OIDC tokens
        self._waiting_calls = 0  # how many calls are in `wait_for_token`

    @property
    def table(self) -> AuthTable:
        return self._store.auth

    @property
    def are_checked(self) -> bool:
        """Whether `identify` may refuse a caller, which it can do even while authentication is off."""
        return self._store.auth.enabled or self._is_required or self._refuses_strangers

    def is_stranger(self, peer: str) -> bool:
        """Whether a caller without a certificate is refused at this address, because authentication is off."""
        return self._refuses_strangers and not self._store.auth.enabled and not is_local_peer(peer)

    def identify(self, caller: Caller) -> Identity:
        """Return the caller's identity, or NOBODY if authentication is off or the caller has no token or certificate.

        Raises KvError if the token is invalid, or if authentication is off although this member requires it, of
        everybody or of a caller on another machine.
        """
        store = self._store
        table = store.auth
        if not table.enabled:
            if self._is_required:
                raise LOGINS_OFF.fresh()
            if not caller.common_name and self.is_stranger(caller.peer):
                raise STRANGER.fresh()
            return NOBODY

        token = _token_of(caller)
        if token:
            # The fast path is for a simple token that this member has checked before.
            identity = self._simple_tokens.recall(token, self._replica.now(), store.last_entry_time, table.revision)
            if identity is None:
                identity = self._identify_token(token, table)
            if identity is None:
                raise INVALID_AUTH_TOKEN.fresh()
            return identity

        # etcd's gateway presents the member's own certificate, so ignore it for gateway calls (CVE-2018-16886).
        if self._by_certificate and not caller.text("grpcgateway-accept"):
            name = caller.common_name
            return Identity(name, table.revision) if name else NOBODY
        return NOBODY

    def _identify_token(self, token: str, table: AuthTable) -> Identity | None:
        """Try each kind of token in turn. Returns None if the token is unknown, and raises KvError if it is refused."""
        login = self._delegated.get(token)
        if login is not None:
            return login.identity()

        verified = self._verify_oidc_token(token)
        if verified is not None:
            user = table.users.get(verified.user)
            # A user with a password is a local user. The issuer's tokens must not give access to such an account.
            if user is None or not user.options.no_password:
                raise token_refused(f"there is no user {verified.user!r:.300} that was added with --no-password")
            return Identity(verified.user, table.revision)

        if self._jwt_keys is not None:
            return self._jwt_keys.tokens.check(
                token, self._replica.agreed_time() / _NS_PER_SECOND, self._store.epoch.id
            )
        return self._identify_simple_token(token, table)

    def _identify_simple_token(self, token: str, table: AuthTable) -> Identity | None:
        parts = tokens.split(token)
        if parts is None:
            return None
        random_part, index = parts
        user = self._simple_tokens.user_of(random_part, self._replica.now(), self._store.last_entry_time)
        if user is None:
            return None
        if index <= self._store.applied_index:
            self._simple_tokens.remember(token, random_part)  # enables the fast paths
        return Identity(user, table.revision)

    def delegate(self, caller: Caller) -> tuple[str, Login] | None:
        """Return a token for calls that this member makes on the caller's behalf, or None if the caller has no token.

        Such calls may continue after the caller's own token has expired. The new token is valid as long as the returned
        Login is referenced, and never leaves the process.
        """
        if not _token_of(caller):
            return None
        random_part = tokens.draw()
        # With the same index, a call with the new token waits for the same log entry as the caller's own would.
        token = f"{random_part}.{self._issuing_index(caller)}"
        login = Login(self, caller)
        self._delegated[token] = login
        return token, login

    # OIDC tokens

    def _verify_oidc_token(self, token: str) -> Verified | None:
        if self._issuers is None:
            return None
        return self._issuers.of(token).verified(token, self._replica.agreed_time() / _NS_PER_SECOND)

    def user_in_oidc_token(self, caller: Caller) -> str:
        """Return the user that the issuer has signed in the caller's token, even if `identify` refuses it, or ""."""
        if self._issuers is None:
            return ""
        token = _token_of(caller)
        issuer = self._issuers.of(token)
        verdict = issuer.tokens.verdict(token)  # the signed claims, unless the token could not be verified
        if verdict is None or isinstance(verdict, KvError):
            return ""
        return verdict.user

    def expire_with_oidc_token(self, login: Login, caller: Caller) -> None:
        """If the caller has an OIDC token, make the login end when that token expires.

        Letting a token expire is an issuer's only way to revoke access.
        """
        token = _token_of(caller)
        delegating_login = self._delegated.get(token)
        if delegating_login is None:
            verified = self._verify_oidc_token(token)
        else:  # a delegated token inherits the expiry of the token that it stands for
            verified = self._oidc_logins.get(delegating_login)
        if verified is not None:
            self._oidc_logins[login] = verified

    def end_expired_logins(self) -> bool:
        """End the logins whose OIDC tokens are no longer valid, and return whether there were any."""
        issuers = self._issuers
        assert issuers is not None  # this is called only with OIDC
        now = self._replica.agreed_time() / _NS_PER_SECOND
        ended = [login for login, token in self._oidc_logins.items() if not issuers.is_valid(token, now)]
        for login in ended:
            login.has_ended = True
            del self._oidc_logins[login]
        return bool(ended)

    # Tokens that this member does not know yet

    def is_token_ahead(self, caller: Caller) -> bool:
        """Whether the caller's token comes from a log entry or an OIDC key that this member does not have yet."""
        token = _token_of(caller)
        if not token or token in self._simple_tokens.remembered:
            return False
        if self._issuers is not None and self._issuers.of(token).lacks_key(token):
            return True
        return self._issuing_index(caller) > self._store.applied_index

    def _issuing_index(self, caller: Caller) -> int:
        """Return the log index that this member must apply to know the caller's simple token; 0 for other tokens."""
        if self._jwt_keys is not None:
            return 0
        parts = tokens.split(_token_of(caller))
        if parts is None:
            return 0
        _, index = parts
        return index

    async def wait_for_token(self, caller: Caller) -> None:
        """Wait until this member knows the caller's token, if that is valid. May give up silently."""
        if not self.table.enabled or not self.is_token_ahead(caller) or self._waiting_calls >= WAITING_MAX:
            return
        self._waiting_calls += 1
        try:
            token = _token_of(caller)
            if self._issuers is not None and self._issuers.of(token).lacks_key(token):
                await self._issuers.of(token).refreshed()  # the issuer may have published a new signing key
                return
            # The token's own index is not awaited, because a restored cluster may not reach it for a long time.
            await try_linearizable(self._replica, TOKEN_WAIT_SECONDS)
        finally:
            self._waiting_calls -= 1


def _token_of(caller: Caller) -> str:
    token = caller.text("token") or caller.text("authorization")  # etcd accepts both headers
    # Most tokens contain no space, and testing for one is cheaper than calling `lower`.
    if " " in token and token.lower().startswith(BEARER):
        return token[len(BEARER) :].lstrip()
    return token
