"""The settings of authentication: --auth-token, --auth-token-ttl, --bcrypt-cost, --client-cert-auth, --oidc-*."""

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.common.durations import parse_duration

SIGN_METHODS: Final = (
    *("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"),
    *("ES256", "ES384", "ES512", "HS256", "HS384", "HS512", "EdDSA"),
)
TTL_SECONDS: Final = 300.0
_JWT_OPTION_NAMES: Final = ("pub-key", "priv-key", "sign-method", "ttl")


class JwtOptions(NamedTuple):
    sign_method: str
    pub_key: Path | None
    priv_key: Path | None
    ttl: float  # seconds


class OidcOptions(NamedTuple):
    issuer: str
    audiences: tuple[str, ...]
    claim: str = "sub"  # the claim that names the user
    prefix: str = "oidc:"  # precedes the claim in the user's name
    skew: float = 30.0  # seconds for which a token is accepted before and after its validity
    keys_url: str = ""  # the URL of the issuer's key set, or empty to find it by OIDC discovery
    ca_file: Path | None = None
    token_file: Path | None = None  # holds a bearer token for our requests to the issuer
    header: str = ""  # the HTTP header in which a proxy passes the token, in lower case
    requires_email_verified: bool = True  # if False, a token may lack the claim email_verified
    flag_prefix: str = "oidc"  # the prefix of the command-line flags that configure this issuer


@dataclass(frozen=True, slots=True, kw_only=True)
class AuthSettings:
    jwt: JwtOptions | None = None  # None if the member uses simple tokens
    oidc: OidcOptions | None = None
    second_oidc: OidcOptions | None = None
    token_ttl: int = 300  # a simple token expires after this many seconds without use
    bcrypt_cost: int = 10
    by_certificate: bool = False  # whether the common name of a client's certificate is taken as its user name
    is_required: bool = False  # the member turns authentication on at its start, and serves nobody while it is off
    # Whether clients on other machines can connect without a certificate, and are refused while authentication is off.
    refuses_strangers: bool = False
    cluster_keys: tuple[bytes, ...] = ()  # the names of the keys that the member trusts, once it has read their file

    @property
    def issuers(self) -> list[OidcOptions]:
        return [options for options in (self.oidc, self.second_oidc) if options is not None]


def parse_auth_token(text: str) -> JwtOptions | None:
    """Parse --auth-token. Return the JWT options, or None for simple tokens. Raises ValueError if it is invalid."""
    kind, *pairs = text.split(",")  # such as jwt,priv-key=key.pem,sign-method=RS256
    options: dict[str, str] = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not equals or name not in _JWT_OPTION_NAMES or name in options:
            raise ValueError(f"expected each of {', '.join(_JWT_OPTION_NAMES)} at most once, as name=value")
        options[name] = value

    if kind in ("simple", ""):
        if options:
            raise ValueError("simple takes no options")
        return None

    if kind != "jwt":
        raise ValueError("must begin with simple or jwt; it names the kind of tokens, and is not a token")
    method = options.get("sign-method", "")
    if method not in SIGN_METHODS:
        raise ValueError(f"sign-method={method}: one of {', '.join(SIGN_METHODS)} is needed")
    return JwtOptions(
        sign_method=method,
        pub_key=_path(options.get("pub-key")),
        priv_key=_path(options.get("priv-key")),
        ttl=_ttl_seconds(options.get("ttl")),
    )


def _path(text: str | None) -> Path | None:
    return Path(text) if text else None


def _ttl_seconds(text: str | None) -> float:
    if text is None:
        return TTL_SECONDS
    with suppress(ValueError):
        seconds = parse_duration(text)
        if seconds > 0:
            return seconds
    raise ValueError(f"ttl={text}: a duration such as 5m is needed")
