"""The verification of OpenID Connect tokens, the fetching of keys, the settings, and the clients' token files."""

import asyncio
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from jwt.algorithms import RSAAlgorithm

from kvstore.auth.jwt import JwtTokens
from kvstore.auth.oidc import OidcTokens, Verified
from kvstore.auth.settings import JwtOptions, OidcOptions
from kvstore.auth.table import Identity
from kvstore.client.calls.credentials import TokenFile
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.calls.resumption import Resumption
from kvstore.client.errors import Unauthenticated
from kvstore.errors import TOKEN_EXPIRED, KvError
from kvstore.kvctl.settings import resolve
from kvstore.member.preflight import auth_problem
from kvstore.settings import config
from kvstore.settings.flags import SETTINGS
from kvstore.settings.oidc import oidc_options, second_oidc_options
from kvstore.settings.values import RawValue, SettingsError, Values
from kvstore.store.access import issuer as issuers
from tests.support.certificates import Certificates
from tests.support.issuer import SUBJECT, LocalIssuer, Signer
from tests.support.waiting import until

SIGNER = Signer("https://127.0.0.1:1")
CLAIMS = jwt.decode(SIGNER.token(), options={"verify_signature": False})


def tokens_of(**options: Any) -> OidcTokens:
    tokens = OidcTokens(OidcOptions(SIGNER.url, ("other", "kvstore"), **options))
    tokens.use_keys({"keys": [None, {"kty": "oct", "k": "AAAA"}, {"kty": "RSA"}, *SIGNER.key_set()["keys"]]})
    return tokens


def test_token_is_verified_once_and_is_valid_within_the_clock_skew() -> None:
    tokens = tokens_of()
    token = SIGNER.token(nbf=1000, exp=2000, aud="kvstore")
    verified = tokens.verdict(token)
    assert isinstance(verified, Verified)
    assert verified.user == f"oidc:{SUBJECT}"
    assert tokens.verdict(token) is verified
    assert [tokens.refusal(verified, now) for now in (970, 2029, 2030)] == [None, None, TOKEN_EXPIRED]
    assert "not valid yet" in str(tokens.refusal(verified, 969))


REFUSED = [
    (jwt.encode(CLAIMS, None, "none"), "not signed with"),
    (jwt.encode(CLAIMS, jwt.Key.load(b"\0" * 32, "HS256"), headers={"kid": SIGNER.key_id}), "not signed with"),
    (Signer(SIGNER.url).token(), "signature is invalid"),
    (jwt.encode(CLAIMS, jwt.Key.load(SIGNER.key, "ES256"), headers={"kid": "other"}), "not among"),
    (SIGNER.token(iss=SIGNER.url + "/"), "its issuer"),
    *[(SIGNER.token(aud=audience), "its audience") for audience in (None, "kv", [], [["kvstore"]], {"kvstore": 1})],
    *[(SIGNER.token(exp=ends), "claim exp") for ends in (None, "never", float("nan"), True)],
    *[(SIGNER.token(sub=name), "claim sub") for name in (None, "", 7, "a\nb", "\ud800")],
    (SIGNER.token(padding="x" * 20_000), "larger than"),
    (jwt.PyJWS().encode(b"[" * 5000, jwt.Key.load(SIGNER.key, "ES256")), "well-formed"),
    ("a.b.c", "well-formed"),
]


@pytest.mark.parametrize(("token", "reason"), REFUSED, ids=[reason for _, reason in REFUSED])
def test_refusal_has_a_reason(token: str, reason: str) -> None:
    refused = tokens_of().verdict(token)
    assert isinstance(refused, KvError)
    assert reason in refused.message


def test_tokens_of_members_are_left_to_them() -> None:
    assert tokens_of().verdict("simple.17") is None
    assert (
        tokens_of().verdict(jwt.encode({"username": "ann", "revision": 1}, jwt.Key.load(b"\0" * 32, "HS256"))) is None
    )


@pytest.mark.parametrize("flag", [None, False, "false", True])
def test_email_must_be_verified(flag: object) -> None:
    found = tokens_of(claim="email").verdict(SIGNER.token(email="ann@example.com", email_verified=flag))
    assert isinstance(found, Verified) == (flag is True)


def test_setting_lets_email_verified_be_missing_but_not_false() -> None:
    token = SIGNER.token(email="ann@example.com")
    assert "--oidc-require-email-verified=false" in str(tokens_of(claim="email").verdict(token))
    tokens = tokens_of(claim="email", requires_email_verified=False)
    assert isinstance(tokens.verdict(token), Verified)
    assert isinstance(tokens.verdict(SIGNER.token(email="ann@example.com", email_verified=False)), KvError)


def two_issuers(changes: dict[str, str]) -> list[Any]:
    flags = {
        "oidc-issuer-url": SIGNER.url,
        "oidc-audience": "kvstore",
        "oidc-second-issuer-url": f"{SIGNER.url}/people",
        "oidc-second-audience": "kvstore",
        **changes,
    }
    values = Values(SETTINGS, {name: RawValue(value, f"--{name}") for name, value in flags.items()})
    return [oidc_options(values), second_oidc_options(values)]


def test_each_issuer_has_its_own_users_and_keys(tmp_path: Path) -> None:
    people = Signer(f"{SIGNER.url}/people")
    both = issuers.Issuers(two_issuers({}), tmp_path)
    for signer in (SIGNER, people):
        both.by_url[signer.url].tokens.use_keys(signer.key_set())

    def verify(token: str) -> Any:
        return both.of(token).verified(token, 0)

    pod = verify(SIGNER.token())
    person = verify(people.token(revision=1))  # a member's own tokens have this claim too
    assert (pod.user, person.user) == (f"oidc:{SUBJECT}", f"oidc2:{SUBJECT}")
    assert verify("simple.17") is None
    for token in (people.token(iss=SIGNER.url), SIGNER.token(iss=people.url)):
        with pytest.raises(KvError, match="signature is invalid"):
            verify(token)

    assert both.is_valid(person, 0)
    people.rotate()
    both.by_url[people.url].tokens.use_keys(people.key_set())
    assert not both.is_valid(person, 0)
    assert both.is_valid(pod, 0)


@pytest.mark.parametrize(
    "changes",
    [
        *[{"oidc-second-username-prefix": prefix} for prefix in ("oidc:", "oidc", "oidc:people:", "ro")],
        {"oidc-username-prefix": "oidc"},
        {"oidc-second-issuer-url": SIGNER.url},
        {"oidc-second-issuer-url": ""},
        {"oidc-issuer-url": "", "oidc-audience": ""},
    ],
)
def test_second_issuer_that_overlaps_or_is_incomplete_is_refused(changes: dict[str, str]) -> None:
    with pytest.raises(SettingsError, match="oidc-second-"):
        two_issuers(changes)


def test_new_key_with_a_known_id_needs_a_fetch(tmp_path: Path) -> None:
    issuer = issuers.Issuer(OidcOptions(SIGNER.url, ("kvstore",)), tmp_path)
    issuer.tokens.use_keys(SIGNER.key_set())
    successor = Signer(SIGNER.url)
    token = successor.token()
    assert successor.key_id == SIGNER.key_id
    assert issuer.lacks_key(token)

    issuer.tokens.use_keys(successor.key_set())
    assert issuer.verified(token, 0)


@pytest.mark.parametrize("flag", ["oidc-ca-file", "oidc-discovery-token-file"])
def test_unreadable_file_is_reported_with_its_flag(tmp_path: Path, flag: str) -> None:
    flags = {"oidc-issuer-url": SIGNER.url, "oidc-audience": "kvstore", flag: str(tmp_path / "missing")}
    assert auth_problem(config.resolve(flags, {})).startswith(f"--{flag}: ")


def test_weak_and_encryption_keys_are_not_used() -> None:
    weak = RSAAlgorithm.to_jwk(rsa.generate_private_key(65537, 1024).public_key(), as_dict=True)
    with pytest.raises(ValueError, match="no public signing key"):
        tokens_of().use_keys({"keys": [weak, SIGNER.key_set()["keys"][0] | {"use": "enc"}]})


@pytest.fixture
def local(tmp_path: Path, certificates: Certificates) -> Iterator[LocalIssuer]:
    issuer = LocalIssuer(tmp_path, certificates)
    yield issuer
    issuer.stop()


def options_of(local: LocalIssuer) -> OidcOptions:
    return OidcOptions(local.url, ("kvstore",), ca_file=local.ca_file, token_file=local.token_file)


async def test_unknown_keys_cause_no_fetch_during_the_pause(
    local: LocalIssuer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(issuers, "PAUSE_SECONDS", 3600)
    monkeypatch.setattr(issuers, "WAIT_SECONDS", 0.002)
    issuer = issuers.Issuer(options_of(local), tmp_path)
    running = asyncio.create_task(issuer.run())
    await until((tmp_path / "oidc-keys.json").exists)
    for _ in range(50):
        await issuer.refreshed()
    running.cancel()
    assert local.fetches == 1
    assert not issuers.Issuer(options_of(local), tmp_path).lacks_key(local.token())
    other = options_of(local)._replace(issuer=SIGNER.url)
    assert issuers.Issuer(other, tmp_path).lacks_key(local.token(iss=SIGNER.url))


def test_ca_is_not_checked_strictly(local: LocalIssuer, monkeypatch: pytest.MonkeyPatch) -> None:
    context = ssl.create_default_context(cafile=local.ca_file)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    monkeypatch.setattr(ssl, "create_default_context", lambda **_: context)
    assert issuers._fetch_keys(options_of(local)) == local.key_set()
    assert not context.verify_flags & ssl.VERIFY_X509_STRICT


def test_fetch_names_what_is_wrong(local: LocalIssuer, certificates: Certificates) -> None:
    good = options_of(local)
    for options, discovery, reason in [
        (good._replace(ca_file=certificates.other_ca), {}, "certificate verify failed"),
        (good._replace(token_file=None), {}, "HTTP status 401"),
        (good._replace(keys_url=f"{local.url}/moved"), {}, "HTTP status 302"),
        (good, {"issuer": "another"}, "names the issuer 'another'"),
        (good, {"jwks_uri": local.url.replace("https", "http")}, "begins with https"),
        (good, {"padding": "x" * issuers.DOCUMENT_BYTES_MAX}, "at most"),
    ]:
        local.discovery = discovery
        with pytest.raises(ValueError, match=reason):
            issuers._fetch_keys(options)


@pytest.mark.parametrize(
    ("flag", "text"),
    [
        *[("oidc-issuer-url", url) for url in ("", "http://127.0.0.1:1", "https://ann:secret@127.0.0.1:1")],
        *[("oidc-username-prefix", prefix) for prefix in ("", "ro")],
        ("oidc-audience", ""),
        ("cors", "*"),
    ],
)
def test_unsafe_setting_is_refused(flag: str, text: str) -> None:
    given = {"oidc-issuer-url": SIGNER.url, "oidc-audience": "kvstore", flag: text}
    with pytest.raises(SettingsError, match=flag):
        oidc_options(Values(SETTINGS, {name: RawValue(value, f"--{name}") for name, value in given.items()}))


async def test_token_file_keeps_its_last_token_while_it_is_being_replaced(tmp_path: Path) -> None:
    path = tmp_path / "token"
    file = TokenFile(path)
    with pytest.raises(Unauthenticated, match="cannot be read: No such file"):
        await file.log_in(None, 1)
    for content, expected in [("one\n", "one"), ("", "one"), ("two\nlines", "one"), ("three", "three")]:
        path.write_text(content)
        assert file.refused(TOKEN_EXPIRED)
        await file.log_in(None, 1)
        assert file.token == expected


async def test_stream_reconnects_with_the_token_that_is_in_the_file_now(tmp_path: Path) -> None:
    """A member takes 2 s to refuse the token of a withdrawn key, and by then a worker has lost its tasks."""
    path = tmp_path / "token"
    path.write_text("withdrawn")
    file = TokenFile(path)
    resumption = Resumption(EndpointPool("127.0.0.1:1", MagicMock(), file))
    assert file.token == "withdrawn"
    path.write_text("new")
    resumption.pick()
    assert file.token == "new"


def test_kvctl_uses_the_identity_of_the_highest_layer(tmp_path: Path) -> None:
    def identity(given: dict[str, str], **variables: str) -> object:
        settings = resolve(given, {"XDG_CONFIG_HOME": str(tmp_path), **variables})
        return settings.user, settings.token_file

    file = __file__
    token = ("", Path(__file__))
    assert identity({}, KVSTORE_URL=f"kvstore://127.0.0.1:1?token-file={file}") == token
    assert identity({"token-file": file}, KVCTL_USER="ann", KVCTL_PASSWORD="x") == token
    assert identity({"token-file": file}, KVSTORE_URL="kvstore://ann:x@127.0.0.1:1") == token
    assert identity({"user": "ann"}, KVSTORE_TOKEN_FILE=file) == ("ann", None)
    assert identity({}, KVSTORE_TOKEN_FILE=file, KVSTORE_URL="kvstore://ann:x@127.0.0.1:1") == ("ann", None)
    with pytest.raises(SettingsError, match="cannot be used together"):
        identity({"user": "ann", "token-file": file})


def test_own_tokens_are_verified_with_any_key_of_the_public_key_file(tmp_path: Path) -> None:
    keys = [Signer("").key, Signer("").key]
    public = tmp_path / "public"
    private = tmp_path / "private"
    public.write_bytes(
        b"".join(k.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo) for k in keys)
    )
    members = []
    for key in keys:
        private.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        members.append(JwtTokens(JwtOptions("ES256", public, private, 300)))
    for signer, verifier in (members, members[::-1]):
        assert verifier.check(signer.issue(Identity("ann", 7), 0), 0) == Identity("ann", 7)
