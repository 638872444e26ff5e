"""Tests simple tokens, with a simulated clock, and JWTs, with generated keys (S-63)."""

import json
from pathlib import Path
from typing import Any

import jwt as pyjwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from hypothesis import given
from hypothesis import strategies as st

from kvstore.auth import tokens
from kvstore.auth.changes import TokenChange
from kvstore.auth.jwt import JwtTokens
from kvstore.auth.settings import SIGN_METHODS, JwtOptions, parse_auth_token
from kvstore.auth.table import Identity
from kvstore.auth.tokens import SimpleTokens
from kvstore.errors import VERIFY_ONLY, KvError
from tests.support.certificates import Certificates

SECOND = 10**9


def issued(table: SimpleTokens, user: str, now: float = 0.0, time: int = 0) -> str:
    random_part = tokens.draw()
    table.changed([TokenChange(user, tokens.digest(random_part), time)], now)
    return random_part


def test_remembered_token_has_the_current_revision_and_still_expires_or_is_revoked() -> None:
    table = SimpleTokens(300)
    for user in ("ann", "bob"):
        table.remember(f"text of {user}", issued(table, user))
    assert [table.recall("text of ann", 299, 0, revision) for revision in (2, 3)] == [("ann", 2), ("ann", 3)]
    assert table.recall("text of bob", 300, 0, 3) is None
    assert table.recall("text of ann", 300, 0, 3) == ("ann", 3)
    table.changed([TokenChange("ann")], 300)
    assert table.recall("text of ann", 300, 0, 3) is None


def test_a_token_lives_for_the_ttl_after_its_last_use() -> None:
    table = SimpleTokens(300)
    token = issued(table, "ann")
    assert table.user_of(token, 299, 0) == "ann"
    assert table.user_of(token, 598, 0) == "ann"
    assert table.user_of(token, 898, 0) is None
    assert table.user_of(token, 0, 0) is None


def test_replaying_the_log_does_not_revive_an_expired_token() -> None:
    """A member that was down applies an old entry late, but the entry's timestamp shows the token's real age."""
    table = SimpleTokens(300)
    old = issued(table, "ann", time=0)
    new = issued(table, "ann", time=86_400 * SECOND)
    assert table.user_of(old, 1, 86_400 * SECOND) is None
    assert table.user_of(new, 1, 86_400 * SECOND) == "ann"


def test_tokens_are_invalidated_for_one_user_or_for_all() -> None:
    table = SimpleTokens(300)
    ann = issued(table, "ann")
    bob = issued(table, "bob")
    table.changed([TokenChange("ann")], 1)
    assert (table.user_of(ann, 1, 0), table.user_of(bob, 1, 0)) == (None, "bob")
    table.changed([TokenChange(None)], 1)
    assert table.user_of(bob, 1, 0) is None


def test_expired_tokens_are_removed_from_the_table() -> None:
    table = SimpleTokens(300)
    for at in range(1000):
        issued(table, "ann", now=at)
    assert len(table) == 300


def test_repr_of_the_token_table_reveals_no_token() -> None:
    table = SimpleTokens(300)
    token = issued(table, "ann")
    assert token not in repr(table)
    assert token not in repr(table.__dict__ if hasattr(table, "__dict__") else table)


@pytest.mark.slow
@given(st.text(max_size=40))
def test_splitting_a_token_never_raises(text: str) -> None:
    parts = tokens.split(text)
    assert parts is None or f"{parts[0]}." == text[: len(parts[0]) + 1]


# -- JWT ---------------------------------------------------------------------------------------------


def private_key(method: str) -> Any:
    if method.startswith(("RS", "PS")):
        return rsa.generate_private_key(65537, 2048)
    if method == "EdDSA":
        return Ed25519PrivateKey.generate()
    curves: dict[str, Any] = {"ES256": ec.SECP256R1(), "ES384": ec.SECP384R1(), "ES512": ec.SECP521R1()}
    return ec.generate_private_key(curves[method])


def options_for(folder: Path, method: str, *, signs: bool = True) -> JwtOptions:
    pub = folder / f"{method}.pub"
    priv = folder / f"{method}.key"
    if method.startswith("HS"):
        priv.write_bytes(b"a secret of at least thirty-two bytes, or of sixty-four for HS512")
        return JwtOptions(method, None, priv, 300)
    if not priv.exists():
        key = private_key(method)
        priv.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        pub.write_bytes(key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo))
    return JwtOptions(method, pub, priv if signs else None, 300)


@pytest.mark.parametrize("method", SIGN_METHODS)
def test_issued_jwt_is_valid_until_it_expires(tmp_path: Path, method: str) -> None:
    table = JwtTokens(options_for(tmp_path, method))
    token = table.issue(Identity("ann", 7), 1000.0)
    assert table.check(token, 1000.0) == Identity("ann", 7)
    assert table.check(token, 1299.0) == Identity("ann", 7)
    assert table.check(token, 1300.0) is None
    assert table.check(token[:-4], 1000.0) is None


def test_member_with_only_the_public_key_verifies_but_cannot_issue_jwts(tmp_path: Path) -> None:
    """S-63: unlike a simple token, a JWT is valid on every member that has the key."""
    token = JwtTokens(options_for(tmp_path, "ES256")).issue(Identity("ann", 7), 1000.0)
    other = JwtTokens(options_for(tmp_path, "ES256", signs=False))
    assert other.check(token, 1000.0) == Identity("ann", 7)
    with pytest.raises(KvError) as caught:
        other.issue(Identity("ann", 7), 1000.0)
    assert caught.value == VERIFY_ONLY


def test_the_public_key_may_be_in_a_certificate(certificates: Certificates) -> None:
    table = JwtTokens(JwtOptions("ES256", certificates.server.cert, certificates.server.key, 300))
    assert table.check(table.issue(Identity("ann", 7), 1000.0), 1000.0) == Identity("ann", 7)


def test_jwt_is_accepted_only_with_the_configured_algorithm(tmp_path: Path) -> None:
    """RFC 8725: reject `none`, a public key used as an HMAC secret, and another algorithm with the same key."""
    options = options_for(tmp_path, "RS256")
    table = JwtTokens(options)
    claims = {"username": "root", "revision": 9, "exp": 2000}
    assert options.pub_key is not None
    assert options.priv_key is not None
    public = options.pub_key.read_bytes()
    private = options.priv_key.read_bytes()
    none = pyjwt.encode(claims, None, algorithm="none")
    import base64
    import hashlib
    import hmac

    def part(value: bytes) -> bytes:
        return base64.urlsafe_b64encode(value).rstrip(b"=")

    head = part(json.dumps({"alg": "HS256", "typ": "JWT"}).encode()) + b"." + part(json.dumps(claims).encode())
    confused = head + b"." + part(hmac.new(public, head, hashlib.sha256).digest())
    for token in (none, confused.decode(), pyjwt.encode(claims, pyjwt.Key.load(private, "RS512"))):
        assert table.check(token, 1000.0) is None
    assert table.check(pyjwt.encode(claims, pyjwt.Key.load(private, "RS256")), 1000.0) == Identity("root", 9)


BAD_CLAIMS: list[dict[str, Any]] = [
    {"revision": 9, "exp": 2000},  # etcd#15676
    {"username": 5, "revision": 9, "exp": 2000},
    {"username": "root", "exp": 2000},
    {"username": "root", "revision": "9", "exp": 2000},
    {"username": "root", "revision": True, "exp": 2000},
    {"username": "root", "revision": 0, "exp": 2000},
    {"username": "root", "revision": -1, "exp": 2000},
    {"username": "root", "revision": 9},
    {"username": "root", "revision": 9, "exp": "soon"},
    {"username": "root", "revision": 9, "exp": None},
    {"username": "root", "revision": 9, "exp": float("nan")},
    {"username": "root", "revision": 9, "exp": 10**400},
    {"username": "root", "revision": 0.5, "exp": 2000},
    {"username": "root", "revision": 2.0**64, "exp": 2000},
    {"username": "root", "revision": 9, "exp": 2000, "nbf": 1001},
    {"username": "root", "revision": 9, "exp": 2000, "nbf": "0"},
    {"username": "root", "revision": 9, "exp": 2000, "nbf": None},
]


def signed(options: JwtOptions, claims: dict[str, Any]) -> str:
    """Sign the claims as raw bytes, because the library refuses to encode unusual claims."""
    assert options.priv_key is not None
    return pyjwt.api_jws.encode(json.dumps(claims).encode(), options.priv_key.read_bytes(), algorithm="HS256")


@pytest.mark.parametrize("claims", BAD_CLAIMS, ids=str)
def test_jwt_with_missing_or_invalid_claims_is_rejected(tmp_path: Path, claims: dict[str, Any]) -> None:
    options = options_for(tmp_path, "HS256")
    assert JwtTokens(options).check(signed(options, claims), 1000.0) is None


@pytest.mark.parametrize(
    "claims",
    [
        *({"iat": at} for at in (1005, 10**12, 999.5, "now", None)),
        *({name: content} for name in ("sub", "iss", "aud", "jti") for content in ("x", 7, None, ["a", 7], {})),
        *({"revision": 9.0}, {"exp": 2000.0}, {"exp": 2.0e3, "nbf": 1000.9}, {"nbf": 0}, {"other": 1}),
    ],
    ids=str,
)
def test_jwt_with_additional_claims_is_accepted(tmp_path: Path, claims: dict[str, Any]) -> None:
    """Only the claims username, revision, exp and nbf are checked, and numbers may be written as 1 or 1.0."""
    options = options_for(tmp_path, "HS256")
    token = signed(options, {"username": "ann", "revision": 9, "exp": 2000} | claims)
    assert JwtTokens(options).check(token, 1000.0) == Identity("ann", 9)
    assert JwtTokens(options).check(token, 2000.0) is None


@given(st.text(max_size=200))
def test_arbitrary_text_is_rejected_as_a_jwt(text: str) -> None:
    options = JwtOptions("HS256", None, SECRET, 300)
    assert JwtTokens(options).check(text, 0.0) is None


SECRET = Path(__file__)  # any file can serve as a secret


def test_mismatched_or_missing_jwt_keys_are_rejected(tmp_path: Path) -> None:
    ours = options_for(tmp_path, "ES256")
    (tmp_path / "other").mkdir()
    theirs = options_for(tmp_path / "other", "ES256")
    bad = [
        JwtOptions("ES256", theirs.pub_key, ours.priv_key, 300),
        JwtOptions("RS256", None, ours.priv_key, 300),
        JwtOptions("ES256", None, SECRET, 300),
        JwtOptions("ES256", None, None, 300),
        JwtOptions("HS256", None, None, 300),
    ]
    for options in bad:
        with pytest.raises(ValueError, match=r"[a-z]"):
            JwtTokens(options)
    with pytest.raises(FileNotFoundError):
        JwtTokens(JwtOptions("HS256", None, tmp_path / "missing", 300))


@pytest.mark.parametrize(
    "text",
    [
        "other",
        "simple,ttl=5m",
        "jwt",
        "jwt,sign-method=none",
        "jwt,sign-method=RS256,ttl=0s",
        "jwt,sign-method=RS256,ttl=soon",
        "jwt,sign-method=RS256,sign-method=RS256",
        "jwt,sign-method=RS256,key=x",
        "jwt,sign-method",
    ],
)
def test_invalid_auth_token_setting_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"[a-z]"):
        parse_auth_token(text)


def test_auth_token_setting_is_parsed() -> None:
    assert parse_auth_token("simple") is None
    found = parse_auth_token("jwt,pub-key=/p,priv-key=/q,sign-method=PS384,ttl=1h30m")
    assert found == JwtOptions("PS384", Path("/p"), Path("/q"), 5400)
    assert parse_auth_token("jwt,priv-key=/q,sign-method=HS256") == JwtOptions("HS256", None, Path("/q"), 300)
