"""Verifies the tokens of an OpenID Connect issuer, and maps a claim to a user name. server/issuer.py fetches the keys.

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

ALGORITHMS: Final = tuple(name for name in SIGN_METHODS if not name.startswith("HS"))
TOKEN_BYTES_MAX: Final = 16 << 10
REFUSED_MAX: Final = 512  # cached refusals; few, because anybody can fill this cache with large tokens
KEYS_MAX: Final = 100
RSA_BITS_MIN: Final = 2048
UNKNOWN_KEY: Final = token_refused("its signing key is not among the issuer's keys")
_SIGNED: Final = jwt.PyJWS()
_MALFORMED: Final = (jwt.PyJWTError, ValueError, TypeError, KeyError, RecursionError)


class Verified(NamedTuple):
    user: str
    begins: float  # the token is valid from `begins` until `ends`, in seconds since 1970, with the allowed clock skew
    ends: float
    key: str  # the JSON of the key that signed it


class _Key(NamedTuple):
    text: str
    id: object
    algorithm: object  # None if the issuer does not restrict the key to one algorithm
    public: Any


@final
class OidcTokens:
    def __init__(self, options: OidcOptions) -> None:
        self._options = options
        self._keys: dict[str, _Key] = {}  # by `text`
        # Refusals have a cache of their own, so that a flood of bad tokens does not evict the good ones.
        self._verified: dict[str, Verified] = {}
        self._refused: dict[str, KvError | None] = {}

    def use_keys(self, key_set: Any) -> None:
        """Replace the keys with those of a parsed JSON Web Key Set. Raises ValueError if none is usable."""
        listed = key_set.get("keys") if isinstance(key_set, dict) else None
        if not isinstance(listed, list) or len(listed) > KEYS_MAX:
            raise ValueError(f"the key set is not a list of at most {KEYS_MAX} keys")
        keys = {key.text: key for key in map(_signing_key, listed) if key is not None}
        if not keys:
            raise ValueError(f"the key set has no public signing key: EC, OKP, or RSA of {RSA_BITS_MIN} bits or more")
        if keys.keys() != self._keys.keys():
            self._keys = keys
            self._verified = {}
            self._refused = {}

    def verdict(self, token: str) -> Verified | KvError | None:
        """Verify all but the token's times. Return None for another kind of token, such as a member's own."""
        found: Verified | KvError | None = self._verified.get(token)
        if found is not None or token.count(".") != 2:
            return found
        if len(token) > TOKEN_BYTES_MAX:
            return token_refused(f"it is larger than {TOKEN_BYTES_MAX} bytes")
        if token in self._refused:
            return self._refused[token]
        found = self._verify(token)
        cache: dict[str, Any] = self._verified if isinstance(found, Verified) else self._refused
        if len(cache) >= (KNOWN_MAX if cache is self._verified else REFUSED_MAX):
            del cache[next(iter(cache))]
        cache[token] = found
        return found

    def refusal(self, token: Verified, now: float) -> KvError | None:
        """Return why a token that was verified earlier is not valid at `now`, or None."""
        if now >= token.ends:
            return TOKEN_EXPIRED
        if now < token.begins:
            return token_refused("it is not valid yet; compare the clocks of the issuer and the members")
        return None if token.key in self._keys else UNKNOWN_KEY

    def _verify(self, token: str) -> Verified | KvError | None:  # one for each reason
        try:
            parts = _SIGNED.decode_complete(token, options={"verify_signature": False})
            claims = {**json.loads(parts["payload"])}
        except _MALFORMED:
            return token_refused("it is not a well-formed JWT")
        if claims.get("iss") != self._options.issuer:
            return None if "revision" in claims else token_refused("its issuer is not that of --oidc-issuer-url")
        algorithm = parts["header"].get("alg")
        key_id = parts["header"].get("kid")
        if algorithm not in ALGORITHMS:
            return token_refused(f"it is not signed with one of {', '.join(ALGORITHMS)}")
        keys = [key for key in self._keys.values() if key.id == key_id or (key_id is None and len(self._keys) == 1)]
        for key in keys:
            with suppress(*_MALFORMED):
                if key.algorithm in (None, algorithm):
                    _SIGNED.decode(token, key.public, algorithms=[algorithm])
                    return self._read_claims(claims, key)
        return token_refused("its signature is invalid") if keys else UNKNOWN_KEY

    def _read_claims(self, claims: dict[str, Any], key: _Key) -> Verified | KvError:
        options = self._options
        audience = claims.get("aud")
        if not any(one in options.audiences for one in (audience if isinstance(audience, list) else [audience])):
            return token_refused(f"its audience is not {' or '.join(options.audiences)}")
        begins = integer_claim(claims.get("nbf", 0))
        ends = integer_claim(claims.get("exp"))
        if begins is None or ends is None:
            return token_refused("it has no numeric claim exp, or an invalid claim nbf")
        name = claims.get(options.claim)
        if not isinstance(name, str) or not name or not name.isprintable():
            return token_refused(f"its claim {options.claim} is missing, or is not printable text")
        # Some issuers let users enter any address. Some write the flag as a string.
        if options.claim == "email" and claims.get("email_verified") not in (True, "true"):
            return token_refused("its claim email_verified is not true")
        return Verified(options.prefix + name, begins - options.skew, ends + options.skew, key.text)


def _signing_key(jwk: Any) -> _Key | None:
    """Parse a public signing key. Return None for anything else, since issuers also publish encryption keys."""
    with suppress(*_MALFORMED):
        if jwk["kty"] in ("RSA", "EC", "OKP") and jwk.get("use", "sig") == "sig" and "d" not in jwk:
            public = jwt.PyJWK(jwk).key
            if jwk["kty"] != "RSA" or public.key_size >= RSA_BITS_MIN:
                return _Key(json.dumps(jwk, sort_keys=True), jwk.get("kid"), jwk.get("alg"), public)
    return None
