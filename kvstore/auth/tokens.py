"""Simple tokens: random text that the members remember, as in etcd (server/auth/simple_token.go).

    TOKEN  =  random text . log index

The member that has checked the password writes the SHA-256 of the random text into the log, and every member knows the
token once it has applied that entry. So nobody can find a token in a log or a snapshot. Tokens are looked up by a hash,
so the time of a look-up reveals nothing about them. The log index tells a member whether it may be too far behind to
know the token.

Tokens are not part of the state. A token expires when it has not been used for the TTL, when the member restarts or
installs a snapshot, when its user is deleted or gets a new password, and when authentication is switched off. The TTL
is measured both by the member's clock and by the time in the log, and the earlier expiry counts. So a member that
catches up with yesterday's log does not accept yesterday's tokens.
"""

import secrets
from hashlib import sha256
from typing import Final, final

from kvstore.auth.changes import TokenChange
from kvstore.auth.table import Identity

RANDOM_BYTES: Final = 18  # 144 bits, 24 characters
_INDEX_DIGITS_MAX: Final = 20  # a log index has 64 bits


def draw() -> str:
    """Generate the random part of a token."""
    return secrets.token_urlsafe(RANDOM_BYTES)


def digest(random_part: str) -> bytes:
    return sha256(random_part.encode()).digest()


def split(token: str) -> tuple[str, int] | None:
    """Split a token into its random part and its log index. Return None if it is not a simple token."""
    random_part, _, index = token.partition(".")
    if not random_part or len(index) > _INDEX_DIGITS_MAX:
        return None
    if not index.isascii() or not index.isdigit():
        return None
    return random_part, int(index)


class _Token:
    __slots__ = ("expires", "log_expires", "who")

    def __init__(self, user: str, expires: float, log_expires: int) -> None:
        self.who = Identity(user)
        self.expires = expires  # in seconds of the member's clock
        self.log_expires = log_expires  # in nanoseconds of log time


@final
class SimpleTokens:
    """The simple tokens that a member knows. A token expires after `ttl` seconds without use."""

    def __init__(self, ttl: float) -> None:
        self._ttl = ttl
        self._ttl_ns = int(ttl * 1e9)
        self._tokens: dict[bytes, _Token] = {}  # by digest, ordered from the least to the most recently used
        # A cache for `recall`. It maps the whole text of a token that has been accepted before to its digest.
        self.remembered: dict[str, bytes] = {}

    def __len__(self) -> int:
        return len(self._tokens)

    def __repr__(self) -> str:
        return f"SimpleTokens({len(self._tokens)})"

    def changed(self, changes: list[TokenChange], now: float) -> None:
        """Add and revoke tokens as the applied log entries require."""
        for change in changes:
            if change.user is None:  # authentication was switched off
                self._tokens.clear()
            elif change.token:  # a user has logged in
                self._drop_expired(now)
                self._tokens[change.token] = _Token(change.user, now + self._ttl, change.time + self._ttl_ns)
            else:  # the user was deleted, or has a new password
                self._tokens = {
                    token_digest: token for token_digest, token in self._tokens.items() if token.who.user != change.user
                }

    def user_of(self, random_part: str, now: float, log_time: int) -> str | None:
        """Return the token's user and restart its TTL, or return None if the token is not valid."""
        token = self._renew_if_valid(digest(random_part), now, log_time)
        return None if token is None else token.who.user

    def remember(self, whole_token: str, random_part: str) -> None:
        """Cache the digest of a valid token for `recall`.

        Parsing and hashing the token on every request would cost as much as reading a key.
        """
        if len(self.remembered) > 2 * len(self._tokens):  # most entries belong to tokens that no longer exist
            self.remembered.clear()
        self.remembered[whole_token] = digest(random_part)

    def recall(self, whole_token: str, now: float, log_time: int, revision: int) -> Identity | None:
        """Return the identity of a remembered token at the auth revision `revision`, and restart the token's TTL.

        Returns None if the token is not remembered or no longer valid.
        """
        token_digest = self.remembered.get(whole_token)
        if token_digest is None:
            return None
        token = self._renew_if_valid(token_digest, now, log_time)
        if token is None:
            return None

        if token.who.revision != revision:
            token.who = Identity(token.who.user, revision)
        return token.who

    def _renew_if_valid(self, token_digest: bytes, now: float, log_time: int) -> _Token | None:
        """Return the token with this digest and restart its TTL. An expired token is removed."""
        token = self._tokens.pop(token_digest, None)
        if token is None:
            return None
        if token.expires <= now or token.log_expires <= log_time:
            return None

        token.expires = now + self._ttl
        token.log_expires = log_time + self._ttl_ns
        self._tokens[token_digest] = token  # reinserted as the most recently used
        return token

    def clear(self) -> None:
        self._tokens.clear()

    def _drop_expired(self, now: float) -> None:
        while self._tokens:
            oldest = next(iter(self._tokens))
            if self._tokens[oldest].expires > now:
                return
            del self._tokens[oldest]
