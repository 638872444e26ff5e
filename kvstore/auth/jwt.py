"""JSON Web Tokens: signed statements of who the caller is. Members verify them and need not remember them.

    --auth-token jwt,pub-key=FILE,priv-key=FILE,sign-method=METHOD,ttl=DURATION

The claims are etcd's: username, revision (of the auth table when the token was signed) and exp, which is optional in
etcd but required here. nbf is respected, and all other claims are ignored. Only the algorithm from the settings is
accepted, so a token cannot choose "none" or have a public key taken for an HMAC secret (RFC 8725).

With only a public key, tokens can be verified but not issued.
"""

import json
from typing import Any, Final, NamedTuple, final

import jwt
from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes
from cryptography.hazmat.primitives.serialization import load_pem_private_key, load_pem_public_key
from cryptography.x509 import load_pem_x509_certificate

from kvstore.auth.settings import JwtOptions
from kvstore.auth.table import Identity
from kvstore.errors import VERIFY_ONLY

KNOWN_MAX: Final = 4096  # maximum number of verified tokens to cache; a cache hit skips the signature check
_SIGNED: Final = jwt.PyJWS()


class _Known(NamedTuple):
    who: Identity
    begins: int  # the token is valid from `begins` until `ends`, both in seconds since 1970
    ends: int


@final
class JwtTokens:
    """Issues and verifies JWTs. Raises ValueError if the keys are unusable, and OSError if they cannot be read."""

    def __init__(self, options: JwtOptions) -> None:
        self._method = options.sign_method
        self._ttl = options.ttl
        self._sign_key, self._check_key = _keys(options)
        self._known: dict[str, _Known] = {}  # the cache of verified tokens, keyed by the token
        if self._sign_key is not None:
            self._try_keys()

    def __repr__(self) -> str:
        return f"JwtTokens({self._method})"

    def issue(self, who: Identity, now: float) -> str:
        """Return a signed token. `now` is in seconds since 1970. Raises KvError."""
        if self._sign_key is None:
            raise VERIFY_ONLY.fresh()
        claims = {"username": who.user, "revision": who.revision, "exp": int(now + self._ttl)}
        return jwt.encode(claims, self._sign_key, algorithm=self._method)

    def check(self, token: str, now: float) -> Identity | None:
        """Return the identity that the token proves, or None if the token is not valid."""
        known = self._known.get(token)
        if known is None:
            known = self._verify(token)
            if known is None:
                return None
            if len(self._known) >= KNOWN_MAX:
                self._known.clear()
            self._known[token] = known
        return known.who if known.begins <= now < known.ends else None

    def _verify(self, token: str) -> _Known | None:
        try:
            # jwt.decode is not used, because it would also check claims that kvstore ignores.
            claims = json.loads(_SIGNED.decode(token, self._check_key, algorithms=[self._method]))
        except (jwt.PyJWTError, ValueError, RecursionError):
            return None
        if not isinstance(claims, dict) or not isinstance(claims.get("username"), str):
            return None
        revision, begins, ends = (
            _integer(claims.get("revision")),
            _integer(claims.get("nbf", 0)),
            _integer(claims.get("exp")),
        )
        if not revision or revision < 0 or begins is None or ends is None:
            return None
        return _Known(Identity(claims["username"], revision), begins, ends)

    def _try_keys(self) -> None:
        """Sign and verify a token, so that wrong keys are detected at startup and not at the first login."""
        try:
            token = self.issue(Identity("x", 1), 0.0)
        except (jwt.PyJWTError, TypeError, ValueError) as error:
            raise ValueError(f"the private key does not fit {self._method}: {error}") from None
        if self._verify(token) is None:
            raise ValueError("the public key does not match the private key")


def _integer(claim: object) -> int | None:
    """Return the claim as an integer, or None if it is not a 64-bit number. Some libraries write 1 as 1.0."""
    if isinstance(claim, bool) or not isinstance(claim, int | float) or not abs(claim) < 2**64:
        return None
    return int(claim)


def _public_key(pem: bytes) -> PublicKeyTypes:
    """Parse a public key. As in etcd, the file may instead hold a certificate, such as the server's own."""
    if b"-----BEGIN CERTIFICATE-----" in pem:
        return load_pem_x509_certificate(pem).public_key()
    return load_pem_public_key(pem)


def _keys(options: JwtOptions) -> tuple[Any, Any]:
    """Return the signing key, which may be None, and the verification key."""
    pub = options.pub_key.read_bytes() if options.pub_key is not None else None
    priv = options.priv_key.read_bytes() if options.priv_key is not None else None
    if options.sign_method.startswith("HS"):
        if not priv:
            raise ValueError(f"{options.sign_method} needs priv-key, a file with the secret")
        return priv, priv
    if priv is None and pub is None:
        raise ValueError(f"{options.sign_method} needs priv-key, or pub-key to check tokens only")
    try:
        sign_key = load_pem_private_key(priv, None) if priv is not None else None
        check_key = _public_key(pub) if pub is not None else sign_key.public_key()  # type: ignore[union-attr]
    except (ValueError, TypeError) as error:
        raise ValueError(f"not a key in PEM: {error}") from None
    return sign_key, check_key
