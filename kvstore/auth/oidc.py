"""Verifies the tokens of an OpenID Connect issuer, and maps a claim to a user name.

kvstore/store/access/issuer.py fetches the keys.

Only asymmetric algorithms are accepted, and only the issuer's published keys, never a key or URL that a token names
(RFC 8725). A refusal states its reason, but repeats nothing from a token whose signature has not been verified.
"""

import json
from contextlib import suppress
from typing import Any, Final, NamedTuple, final

import jwt

from kvstore.auth.jwt import KNOWN_MAX, integer_claim
from kvstore.auth.settings import SIGN_METHODS, OidcOptions
from kvstore.errors import TOKEN_EXPIRED, KvError, token_refused

ALGORITHMS: Final = tuple(name for name in SIGN_METHODS if not name.startswith("HS"))  # HS* uses a shared secret
TOKEN_BYTES_MAX: Final = 16 << 10
# The most refusals that are cached. The limit is low, because anybody can fill this cache with large tokens.
REFUSED_MAX: Final = 512
KEYS_MAX: Final = 100
RSA_BITS_MIN: Final = 2048
# An issuer may reuse a key's ID, so a wrong signature cannot be told from that of a new key.
UNKNOWN_KEY: Final = token_refused("its signature is invalid, or its signing key is not among the issuer's keys")
OTHER_ISSUER: Final = token_refused("its issuer is not that of --oidc-issuer-url or --oidc-second-issuer-url")
_JWS: Final = jwt.PyJWS()
_PARSING_ERRORS: Final = (jwt.PyJWTError, ValueError, TypeError, KeyError, RecursionError)


class Verified(NamedTuple):
    user: str
    begins: float  # the token is valid from `begins` until `ends`, in seconds since 1970, with the allowed clock skew
    ends: float
    key: str  # the JSON of the key that signed it
    issuer: str


class _Key(NamedTuple):
    text: str  # the key's JSON, which identifies it
    id: object  # its "kid", by which tokens name it
    algorithm: object  # None if the issuer does not restrict the key to one algorithm
    public: Any


@final
class OidcTokens:
    """Verifies the tokens of one issuer, and caches the results until the issuer's keys change."""

    def __init__(self, options: OidcOptions) -> None:
        self._options = options
        self._keys: dict[str, _Key] = {}  # by `text`
        # Refusals have a cache of their own, so that a flood of bad tokens does not evict the good ones.
        self._verified: dict[str, Verified] = {}
        # The value None marks a JWT that a kvstore member has issued, which this class neither accepts nor refuses.
        self._refused: dict[str, KvError | None] = {}

    def use_keys(self, key_set: Any) -> None:
        """Replace the keys with those of a parsed JSON Web Key Set. Raises ValueError if none is usable."""
        jwks = key_set.get("keys") if isinstance(key_set, dict) else None
        if not isinstance(jwks, list) or len(jwks) > KEYS_MAX:
            raise ValueError(f"the key set is not a list of at most {KEYS_MAX} keys")

        keys = {key.text: key for key in map(_signing_key, jwks) if key is not None}
        if not keys:
            raise ValueError(f"the key set has no public signing key: EC, OKP, or RSA of {RSA_BITS_MIN} bits or more")
        if keys.keys() != self._keys.keys():
            self._keys = keys
            self._verified = {}
            self._refused = {}

    def has_verified(self, token: str) -> bool:
        return token in self._verified

    def verdict(self, token: str) -> Verified | KvError | None:
        """Verify the token's signature and claims, and return the result or the reason for a refusal.

        The result is cached, so the period of validity is not checked here but in `refusal`. Returns None if the token
        is not an OIDC token, for example because a kvstore member has issued it.
        """
        verified = self._verified.get(token)
        if verified is not None:
            return verified
        if token.count(".") != 2:  # a JWT has three parts
            return None
        if len(token) > TOKEN_BYTES_MAX:
            return token_refused(f"it is larger than {TOKEN_BYTES_MAX} bytes")
        if token in self._refused:
            return self._refused[token]

        verdict = self._verify(token)
        if isinstance(verdict, Verified):
            _make_room(self._verified, KNOWN_MAX)
            self._verified[token] = verdict
        else:
            _make_room(self._refused, REFUSED_MAX)
            self._refused[token] = verdict
        return verdict

    def refusal(self, token: Verified, now: float) -> KvError | None:
        """Return why a token that was verified earlier is not valid at `now`, or None."""
        if now >= token.ends:
            return TOKEN_EXPIRED
        if now < token.begins:
            return token_refused("it is not valid yet; compare the clocks of the issuer and the members")
        if token.key not in self._keys:
            return UNKNOWN_KEY
        return None

    def _verify(self, token: str) -> Verified | KvError | None:
        try:
            parts = _JWS.decode_complete(token, options={"verify_signature": False})
            claims = {**json.loads(parts["payload"])}  # unpacking raises TypeError unless the JSON is an object
        except _PARSING_ERRORS:
            return token_refused("it is not a well-formed JWT")
        if claims.get("iss") != self._options.issuer:
            if "revision" in claims:  # only the tokens that kvstore members issue have this claim
                return None
            return OTHER_ISSUER

        return self._verify_signature(token, parts["header"], claims)

    def _verify_signature(self, token: str, header: dict[str, Any], claims: dict[str, Any]) -> Verified | KvError:
        algorithm: Any = header.get("alg")
        if algorithm not in ALGORITHMS:
            return token_refused(f"it is not signed with one of {', '.join(ALGORITHMS)}")

        for key in self._keys_with_id(header.get("kid")):
            if key.algorithm in (None, algorithm):
                with suppress(*_PARSING_ERRORS):
                    _JWS.decode(token, jwt.Key.load(key.public, algorithm))  # raises if the signature is wrong
                    return self._read_claims(claims, key)
        return UNKNOWN_KEY

    def _keys_with_id(self, key_id: object) -> list[_Key]:
        keys = list(self._keys.values())
        if key_id is None and len(keys) == 1:  # a token need not name the issuer's only key
            return keys
        return [key for key in keys if key.id == key_id]

    def _read_claims(self, claims: dict[str, Any], key: _Key) -> Verified | KvError:
        options = self._options
        audiences = claims.get("aud")
        if not isinstance(audiences, list):
            audiences = [audiences]
        if not any(audience in options.audiences for audience in audiences):
            return token_refused(f"its audience is not {' or '.join(options.audiences)}")

        begins = integer_claim(claims.get("nbf", 0))
        ends = integer_claim(claims.get("exp"))
        if begins is None or ends is None:
            return token_refused("it has no numeric claim exp, or an invalid claim nbf")

        name = claims.get(options.claim)
        if not isinstance(name, str) or not name or not name.isprintable():
            return token_refused(f"its claim {options.claim} is missing, or is not printable text")
        if options.claim == "email":
            refusal = self._refuse_unverified_email(claims)
            if refusal is not None:
                return refusal
        return Verified(options.prefix + name, begins - options.skew, ends + options.skew, key.text, options.issuer)

    def _refuse_unverified_email(self, claims: dict[str, Any]) -> KvError | None:
        """Refuse a token unless its issuer has verified the address, since some issuers let users enter any address.

        The operator may allow tokens that lack the claim altogether.
        """
        if claims.get("email_verified") in (True, "true"):  # some issuers write a string
            return None
        reason = "its claim email_verified is not true"
        if "email_verified" in claims:
            return token_refused(reason)
        if self._options.requires_email_verified:
            setting = f"--{self._options.flag_prefix}-require-email-verified=false"
            return token_refused(f"{reason} but missing; if users cannot choose their address, set {setting}")
        return None


def _make_room(cache: dict[str, Any], size_max: int) -> None:
    if len(cache) >= size_max:
        oldest = next(iter(cache))
        del cache[oldest]


def _signing_key(jwk: Any) -> _Key | None:
    """Parse a public signing key. Return None for anything else, since issuers also publish encryption keys."""
    try:
        if jwk["kty"] not in ("RSA", "EC", "OKP"):
            return None
        is_private = "d" in jwk  # "d" is the private part of all three key types
        if is_private or jwk.get("use", "sig") != "sig":
            return None

        public = jwt.PyJWK(jwk).key
        if jwk["kty"] == "RSA" and public.key_size < RSA_BITS_MIN:
            return None
        return _Key(json.dumps(jwk, sort_keys=True), jwk.get("kid"), jwk.get("alg"), public)
    except _PARSING_ERRORS:
        return None
