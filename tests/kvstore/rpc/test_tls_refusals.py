"""What a member logs about refused connections, and about its own certificate and key."""

import asyncio
import datetime
import os
import ssl
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, EllipticCurvePrivateKey, generate_private_key
from structlog.testing import capture_logs

from kvstore.member.cluster_key import BEGINNING, CLIENT, FOREVER, ClusterKey
from kvstore.member.self_signed import alternative_name, private_pem
from kvstore.member.tls import server_tls, tls_problem
from kvstore.rpc import ChannelOptions, ChannelTls, ServerTls, make_channel
from kvstore.rpc.certificate_files import Expiry
from kvstore.rpc.certificate_policy import LOG_LINES_MAX, TLS_REFUSALS, Allowed, TlsRefusals
from kvstore.rpc.live_tls import LiveTls
from kvstore.rpc.tls import TlsVersions
from kvstore.settings.config import resolve
from tests.kvstore.rpc import tls_listeners
from tests.kvstore.rpc.tls_listeners import Opened, tls_of
from tests.support.certificates import Authority, Certificates, KeyFiles, Pair
from tests.support.waiting import until

listener = tls_listeners.listener  # a fixture
own = tls_listeners.own  # a fixture


def expired(own: Certificates, name: str) -> Pair:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("tests.support.certificates.VALID", datetime.timedelta(minutes=-1))
        return own.authority.sign(name)


async def send(port: int, data: bytes) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(data)
    writer.write_eof()
    await reader.read()
    writer.close()


async def test_each_refusal_is_counted_and_logged_once(listener: Opened, own: Certificates, tmp_path: Path) -> None:
    port, ask = await listener(tls_of(own, allowed=Allowed(names=("client",))))
    (tmp_path / "stranger").mkdir()
    stranger = Certificates(tmp_path / "stranger")
    old = expired(own, "old")
    refusals = {
        "does not use TLS": lambda: send(port, b"GET / HTTP/1.1\r\n\r\n"),
        "unable to get local issuer": lambda: ask(port, own, own.other),
        "certificate has expired": lambda: ask(port, own, old),
        "none of the allowed names": lambda: ask(port, own, own.server),
        "did not trust this member's certificate": lambda: ask(port, stranger, stranger.client),
    }
    TLS_REFUSALS.__init__()
    with capture_logs() as logs:
        await send(port, b"")  # a probe is no refusal
        for attempt in 2 * list(refusals.values()):
            expected = TLS_REFUSALS.count + 1
            assert not await attempt()
            await until(lambda expected=expected: TLS_REFUSALS.count >= expected)
        assert await ask(port, own, own.client)

    assert len(logs) == len(refusals)
    for reason, line in zip(refusals, logs, strict=True):
        assert reason in line["reason"]
        assert "127.0.0.1" in line["peer"]
        assert line["port"] == port


def test_log_of_refusals_is_bounded_and_resumes(monkeypatch: pytest.MonkeyPatch) -> None:
    refusals = TlsRefusals()
    for now in (1000.0, 2000.0):
        monkeypatch.setattr("time.monotonic", lambda now=now: now)
        with capture_logs() as logs:
            for number in range(100):
                refusals.add((f"host-{number}", 1), ("here", 2), "a reason")
        assert len(logs) == LOG_LINES_MAX
    assert refusals.count == 200


async def test_intermediate_ca_is_trusted_without_its_root(listener: Opened, own: Certificates, tmp_path: Path) -> None:
    ours = Authority(tmp_path, "ours", own.authority)
    port, ask = await listener(replace(tls_of(own), client_ca_file=ours.path))
    assert await ask(port, own, ours.sign("user"))
    assert not await ask(port, own, own.client)


@pytest.mark.parametrize("dials", [False, True])
def test_expired_certificate_is_named_and_never_replaces_a_valid_one(own: Certificates, dials: bool) -> None:
    pair = own.server
    tls = ChannelTls(ca_file=own.ca, cert_file=pair.cert, key_file=pair.key, is_member=True) if dials else tls_of(own)
    live = LiveTls(tls)
    valid = live.context.current
    expired(own, "server")
    with capture_logs() as logs:
        live.refresh()
        started = LiveTls(tls)
        started.refresh()
    assert live.context.current is valid
    assert [f"{pair.cert} expired" in logs[0]["reason"], logs[1]["certificate"], len(logs)] == [True, str(pair.cert), 2]

    own.renew_server()
    assert live.load_if_changed()
    assert started.load_if_changed()


def test_future_certificate_is_loaded_once_it_is_valid(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = KeyFiles(tmp_path)
    live = LiveTls(ServerTls(cert_file=files.client.cert, key_file=files.client.key))
    tomorrow = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1)
    monkeypatch.setattr("kvstore.member.cluster_key.BEGINNING", tomorrow)
    files.credentials("root")
    with pytest.raises(ValueError, match=f"{files.client.cert} is not valid until"):
        live.load_if_changed()

    clock = Mock(wraps=datetime.datetime, now=lambda _: tomorrow)
    monkeypatch.setattr("kvstore.rpc.certificate_files.datetime", clock)
    assert live.load_if_changed()


def test_prompt_needs_a_terminal_and_comes_only_once(own: Certificates, monkeypatch: pytest.MonkeyPatch) -> None:
    pair = own.server
    key = serialization.load_pem_private_key(pair.key.read_bytes(), None)
    encryption = serialization.BestAvailableEncryption(b"secret")
    pair.key.write_bytes(key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption))
    answers = ["secret"]
    monkeypatch.setattr("getpass.getpass", lambda _: answers.pop())
    tls = ChannelTls(ca_file=own.ca, cert_file=pair.cert, key_file=pair.key)

    config = resolve({"peer-cert-file": str(pair.cert), "peer-key-file": str(pair.key)}, {})

    monkeypatch.setattr(os, "isatty", lambda _: False)
    with pytest.raises(OSError, match=f"{pair.key} is encrypted"):
        tls.context()
    assert tls_problem(config, "native").startswith(f"--peer-key-file: the key {pair.key} is encrypted")

    monkeypatch.setattr(os, "isatty", lambda _: True)
    assert tls_problem(config, "native") == ""
    replace(tls, is_member=True).context()
    tls.context()


@pytest.mark.parametrize("listener", ["gRPC's port"], indirect=True)
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_client_names_its_missing_or_expired_certificate(
    listener: Opened, own: Certificates, version: ssl.TLSVersion
) -> None:
    port, _ = await listener(tls_of(own, versions=TlsVersions(maximum=version)))
    old = expired(own, "old")
    for text, files in (
        ("no client certificate was given", {}),
        (f"the certificate {old.cert}, such as for its expiry", {"cert_file": old.cert, "key_file": old.key}),
    ):
        options = ChannelOptions(tls=ChannelTls(ca_file=own.ca, **files))
        async with make_channel(f"https://127.0.0.1:{port}", options, "native") as channel:
            assert text in await channel.unary_unary(tls_listeners.CHECK)(b"", timeout=60).details()


@pytest.mark.parametrize("year", [2020, 2049, 2050, 9999])  # the encoding of a date changes in 2050
def test_expiry_is_read_from_the_first_certificate_of_a_file(tmp_path: Path, year: int) -> None:
    files = KeyFiles(tmp_path)
    until = datetime.datetime(year, 11, 12, 13, 14, 15, tzinfo=datetime.UTC)
    issued = ClusterKey(files.key).issue("ann", until, [CLIENT])
    path = tmp_path / "all.pem"
    path.write_bytes(issued.key + issued.certificate + files.ca.read_bytes())
    with capture_logs() as logs:
        Expiry(path).update()
    assert [line["expired"] for line in logs] == ([str(until)] if year == 2020 else [])


def signed(name: str, key: EllipticCurvePrivateKey, signer: EllipticCurvePrivateKey, has_id: bool) -> bytes:
    """Return a certificate of an issuer that is called "twin"."""
    subject, issuer = (x509.Name.from_rfc4514_string(f"CN={one}") for one in (name, "twin"))
    builder = x509.CertificateBuilder(
        issuer, subject, key.public_key(), x509.random_serial_number(), BEGINNING, FOREVER
    )
    if key is signer:
        builder = builder.add_extension(x509.BasicConstraints(True, None), critical=True)
        key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    else:
        builder = builder.add_extension(x509.SubjectAlternativeName([alternative_name("127.0.0.1")]), critical=False)
        key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())
    builder = builder.add_extension(key_id, critical=False) if has_id else builder
    return builder.sign(signer, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


@pytest.mark.parametrize(("cas_have_ids", "others_have_ids"), [(True, True), (True, False), (False, True)])
async def test_two_cas_with_one_name_both_work_or_are_refused(
    listener: Opened, own: Certificates, tmp_path: Path, cas_have_ids: bool, others_have_ids: bool
) -> None:
    trusted = tmp_path / "trusted.crt"
    authorities, pairs = [], []
    for name in ("old", "new"):
        ca, key = (generate_private_key(SECP256R1()) for _ in range(2))
        authorities.append(signed("twin", ca, ca, cas_have_ids))
        pairs.append(tmp_path / f"{name}.pem")
        pairs[-1].write_bytes(signed(name, key, ca, others_have_ids) + private_pem(key))
    trusted.write_bytes(2 * authorities[0])
    flags = {"cert-file": pairs[0], "key-file": pairs[0], "trusted-ca-file": trusted}
    config = resolve({"listen-peer-urls": "https://127.0.0.1:1"} | {f"peer-{f}": str(flags[f]) for f in flags}, {})
    assert tls_problem(config, "native") == ""
    live = LiveTls(server_tls(config.peer_tls))

    trusted.write_bytes(b"".join(authorities))
    if cas_have_ids and others_have_ids:
        assert tls_problem(config, "native") == ""
        port, ask = await listener(replace(tls_of(own), client_ca_file=trusted))
        assert [await ask(port, own, Pair(pair, pair)) for pair in pairs] == [True, True]
    else:
        assert tls_problem(config, "native").startswith(f"--peer-trusted-ca-file: {trusted} has two CAs with the same")
        with pytest.raises(ValueError, match="two CAs with the same name, CN=twin"):
            live.load()
