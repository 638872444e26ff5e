"""JSON Web Tokens: signed statements of who the caller is. Members verify them and need not remember them.

    --auth-token jwt,pub-key=FILE,priv-key=FILE,sign-method=METHOD,ttl=DURATION

The claims are etcd's: username, revision (of the auth table when the token was signed) and exp, which is optional in
etcd but required here. nbf is respected. A token that names an epoch (state/cluster/epochs.py) is valid only in that
one, and all other claims are ignored. Only the algorithm from the settings is accepted, so a token cannot choose "none"
or have a public key taken for an HMAC secret (RFC 8725).

With only a public key, tokens can be verified but not issued. The file of pub-key may hold several keys, so that all
members know a new key before one of them signs with it.
"""

import json
import re
from contextlib import suppress
from typing import Any, Final, NamedTuple, final

import jwt
from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes
from cryptography.hazmat.primitives.serialization import load_pem_private_key, load_pem_public_key
from cryptography.x509 import load_pem_x509_certificate

from kvstore.auth.settings import JwtOptions
from kvstore.auth.table import Identity
from kvstore.errors import VERIFY_ONLY

KNOWN_MAX: Final = 4096  # maximum number of verified tokens to cache; a cache hit skips the signature check
_JWS: Final = jwt.PyJWS()
# One PEM block, such as a PUBLIC KEY or an RSA PUBLIC KEY, from its BEGIN line to its END line.
_PUBLIC_KEY: Final = re.compile(rb"-----BEGIN [A-Z ]*PUBLIC KEY-----.*?-----END [A-Z ]*-----", re.DOTALL)


class _Verified(NamedTuple):
    who: Identity
    begins: int  # the token is valid from `begins` until `ends`, both in seconds since 1970
    ends: int
    epoch: int | None  # None if the token names none


@final
class JwtTokens:
    """Issues and verifies JWTs. Raises ValueError if the keys are unusable, and OSError if they cannot be read."""

    def __init__(self, options: JwtOptions) -> None:
        self._method = options.sign_method
        self._ttl = options.ttl
        self.files = read_key_files(options)
        self._sign_key, self._verification_keys = _parse_keys(options, self.files)
        self._cache: dict[str, _Verified] = {}  # by token
        if self._sign_key is not None:
            self._check_key_pair()

    def __repr__(self) -> str:
        return f"JwtTokens({self._method})"

    def issue(self, who: Identity, now: float, epoch: int = 0) -> str:
        """Return a signed token. `now` is in seconds since 1970. Raises KvError."""
        if self._sign_key is None:
            raise VERIFY_ONLY.fresh()
        claims = {"username": who.user, "revision": who.revision, "exp": int(now + self._ttl)}
        if epoch:
            claims["epoch"] = f"{epoch:x}"
        return jwt.encode(claims, jwt.Key.load(self._sign_key, self._method))

    def check(self, token: str, now: float, epoch: int = 0) -> Identity | None:
        """Return the identity that the token proves, or None if the token is not valid."""
        verified = self._cache.get(token)
        if verified is None:
            verified = self._verify(token)
            if verified is None:
                return None
            if len(self._cache) >= KNOWN_MAX:
                self._cache.clear()
            self._cache[token] = verified

        if verified.begins <= now < verified.ends and verified.epoch in (None, epoch):
            return verified.who
        return None

    def _verify(self, token: str) -> _Verified | None:
        """Check the token's signature and the form of its claims, but not its times."""
        claims = self._signed_claims(token)
        if not isinstance(claims, dict):
            return None

        username = claims.get("username")
        if not isinstance(username, str):
            return None
        revision = integer_claim(claims.get("revision"))
        if revision is None or revision <= 0:
            return None
        begins = integer_claim(claims.get("nbf", 0))
        ends = integer_claim(claims.get("exp"))
        if begins is None or ends is None:
            return None
        return _Verified(Identity(username, revision), begins, ends, _epoch_claim(claims.get("epoch")))

    def _signed_claims(self, token: str) -> Any:
        """Return the token's parsed payload, or None if none of the keys has signed it."""
        for key in self._verification_keys:
            with suppress(jwt.PyJWTError, TypeError, ValueError, RecursionError):
                # jwt.decode is not used, because it would also check claims that kvstore ignores.
                return json.loads(_JWS.decode(token, jwt.Key.load(key, self._method)))
        return None

    def _check_key_pair(self) -> None:
        """Sign and verify a token, so that wrong keys are detected at startup and not at the first login."""
        try:
            token = self.issue(Identity(user="x", revision=1), now=0.0)
        except (jwt.PyJWTError, TypeError, ValueError) as error:
            raise ValueError(f"the private key does not fit {self._method}: {error}") from None
        if self._verify(token) is None:
            raise ValueError("the public key does not match the private key")


def _epoch_claim(claim: object) -> int | None:
    """The claim is text in hex, since a JSON number cannot hold 64 bits. Anything else is some other program's."""
    return int(claim, 16) if isinstance(claim, str) and re.fullmatch(r"[0-9a-f]{1,16}", claim) else None


def integer_claim(claim: object) -> int | None:
    """Return the claim as an integer, or None if it is not a 64-bit number. Some libraries write 1 as 1.0."""
    if isinstance(claim, bool) or not isinstance(claim, int | float):
        return None
    if abs(claim) < 2**64:  # false for NaN too
        return int(claim)
    return None


def _public_keys(pem: bytes) -> list[PublicKeyTypes]:
    """Parse public keys. As in etcd, the file may instead hold a certificate, such as the server's own."""
    # Only the first certificate in the file is used. The others belong to the CAs that have signed it.
    if b"-----BEGIN CERTIFICATE-----" in pem:
        return [load_pem_x509_certificate(pem).public_key()]
    # If no PEM block is found, pass the whole file to the parser, so that it reports what is wrong.
    blocks = _PUBLIC_KEY.findall(pem) or [pem]
    return [load_pem_public_key(block) for block in blocks]


def read_key_files(options: JwtOptions) -> list[bytes | None]:
    """Return the contents of the public and the private key file, with None for a file that is not configured."""
    return [None if path is None else path.read_bytes() for path in (options.pub_key, options.priv_key)]


def _parse_keys(options: JwtOptions, files: list[bytes | None]) -> tuple[Any, list[Any]]:
    """Return the signing key, which may be None, and the verification keys."""
    public_pem, private_pem = files
    if options.sign_method.startswith("HS"):  # HMAC: one secret both signs and verifies
        if not private_pem:
            raise ValueError(f"{options.sign_method} needs priv-key, a file with the secret")
        return private_pem, [private_pem]
    if private_pem is None and public_pem is None:
        raise ValueError(f"{options.sign_method} needs priv-key, or pub-key to check tokens only")

    sign_key: Any = None
    try:
        if private_pem is not None:
            sign_key = load_pem_private_key(private_pem, password=None)
        if public_pem is None:
            return sign_key, [sign_key.public_key()]
        return sign_key, _public_keys(public_pem)
    except (ValueError, TypeError) as error:
        raise ValueError(f"not a key in PEM: {error}") from None
