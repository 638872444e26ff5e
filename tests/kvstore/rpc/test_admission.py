"""Tests which clients with a valid certificate each kind of listener admits, also while the TLS files change."""

import asyncio
import ssl
import threading
from pathlib import Path

import grpc.aio
import pytest
from cryptography import x509
from structlog.testing import capture_logs

from kvstore.rpc import (
    ChannelTls,
    ServerOptions,
    certificate_address,
    make_channel,
    make_peer_server,
    make_server,
)
from kvstore.rpc.certificate_policy import Allowed, read_revoked
from kvstore.rpc.server.base import Call
from kvstore.rpc.tls import TlsVersions, client_context
from kvstore.store.services import health
from tests.kvstore.rpc import tls_listeners
from tests.kvstore.rpc.tls_listeners import CHECK, Opened, _Health, ask_grpc, tls_of
from tests.support.certificates import Certificates
from tests.support.channels import channel_options

own = tls_listeners.own  # a fixture
listener = tls_listeners.listener  # a fixture

SECONDS = 20.0


@pytest.mark.slow
async def test_only_certificates_with_an_allowed_name_are_admitted(listener: Opened, own: Certificates) -> None:
    """This keeps a client certificate from the same CA from being used to speak Raft."""
    port, ask = await listener(tls_of(own, allowed=Allowed(names=("member-1", "member-2"))))
    assert await ask(port, own, own.authority.sign("member-2"))
    assert not await ask(port, own, own.client)
    assert not await ask(port, own, own.other)


@pytest.mark.slow
async def test_only_certificates_for_an_allowed_host_are_admitted(listener: Opened, own: Certificates) -> None:
    port, ask = await listener(tls_of(own, allowed=Allowed(hosts=("peer.example",))))
    assert not await ask(port, own, own.client)
    port, ask = await listener(tls_of(own, allowed=Allowed(hosts=("peer.example", "localhost"))))
    assert await ask(port, own, own.client)


@pytest.mark.slow
async def test_revoked_certificate_is_rejected_without_a_restart(
    listener: Opened, own: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.rpc.live_tls.RELOAD_SECONDS", 0.02)
    crl = own.revoke()
    port, ask = await listener(tls_of(own, crl_file=crl))
    other = own.authority.sign("other-client")
    assert await ask(port, own, own.client)
    own.revoke(own.client)
    async with asyncio.timeout(SECONDS):
        while await ask(port, own, own.client):
            await asyncio.sleep(0.01)
    assert await ask(port, own, other)
    # If the revocation list becomes unreadable, the previous list stays in force.
    crl.write_text("nonsense")
    for _ in range(5):
        assert not await ask(port, own, own.client)
    own.revoke(other)
    async with asyncio.timeout(SECONDS):
        while not await ask(port, own, own.client) or await ask(port, own, other):
            await asyncio.sleep(0.01)


async def test_slow_reverse_dns_lookup_delays_only_its_own_connection(
    own: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    known = threading.Event()
    asked: list[str] = []

    def names_of(host: str) -> list[str]:
        asked.append(host)
        assert known.wait(SECONDS)
        return ["other.invalid", "m1.peers.invalid"]

    def addresses_of(name: str) -> list[str]:
        raise OSError

    monkeypatch.setattr(certificate_address, "names_of", names_of)
    monkeypatch.setattr(certificate_address, "addresses_of", addresses_of)
    server = make_peer_server([], "native", tls_of(own, of_its_address=True))
    server.add_generic_rpc_handlers((_Health(),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    names = {"m1": "m1.peers.invalid", "any": "*.peers.invalid", "none": "peers.invalid"}
    pairs = {name: own.authority.sign(name, names=[x509.DNSName(text)]) for name, text in names.items()}
    asking = {name: asyncio.create_task(ask_grpc(port, own, pair)) for name, pair in pairs.items()}
    async with asyncio.timeout(SECONDS):
        while len(asked) < len(asking):
            await asyncio.sleep(0.01)
    assert await ask_grpc(port, own, own.client), "its address is in its certificate"
    assert not any(task.done() for task in asking.values())
    known.set()
    assert {name: await task for name, task in asking.items()} == {"m1": True, "any": True, "none": False}
    assert set(asked) == {"127.0.0.1"}
    await server.stop(0)


async def test_hanging_reverse_dns_lookup_is_bounded_by_the_handshake_timeout(
    own: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    known = threading.Event()
    monkeypatch.setattr(certificate_address, "names_of", lambda host: known.wait(SECONDS))
    options = ServerOptions(tls=tls_of(own, of_its_address=True), handshake_timeout_ms=300)
    server = make_server(options, "native")
    health.register(server)
    [url] = await server.start(["https://127.0.0.1:0"])
    pair = own.authority.sign("m1", names=[x509.DNSName("m1.peers.invalid")])
    try:
        assert not await ask_grpc(int(url.rpartition(":")[2]), own, pair)
    finally:
        known.set()
    await server.stop(0)


def test_reading_a_revocation_list_returns_serial_numbers_and_rejects_invalid_files(
    own: Certificates, tmp_path: Path
) -> None:
    crl = own.revoke(own.client, own.server)
    assert read_revoked(crl) == {own.client.serial, own.server.serial}
    wrong = tmp_path / "wrong"
    wrong.write_bytes(own.ca.read_bytes())
    with pytest.raises(ValueError, match=r"."):
        read_revoked(wrong)
    with pytest.raises(OSError, match=r"."):
        read_revoked(tmp_path / "absent")


@pytest.mark.parametrize(
    ("host", "names", "admitted"),
    [
        ("a.example", [("DNS", "A.example")], True),
        ("a.example", [("DNS", "*.example")], True),
        ("a.b.example", [("DNS", "*.example")], False),
        ("example", [("DNS", "*.example")], False),
        ("10.0.0.1", [("IP Address", "10.0.0.1")], True),
        ("10.0.0.1", [("DNS", "10.0.0.1")], False),
        ("::1", [("IP Address", "0:0:0:0:0:0:0:1")], True),
        ("a.example", [], False),
        ("10.0.0.1", [("IP Address", "<invalid>")], False),  # Python's text for a malformed address
    ],
)
def test_allowed_hosts_are_matched_against_subject_alt_names(
    host: str, names: list[tuple[str, str]], admitted: bool
) -> None:
    certificate = {"subject": ((("commonName", host),),), "subjectAltName": tuple(names)}
    assert (Allowed(hosts=(host,)).refusal(certificate) == "") is admitted


def test_missing_certificate_is_rejected_only_if_names_are_restricted() -> None:
    assert Allowed().refusal({}) == ""
    assert Allowed(names=("a",)).refusal({}) == "no certificate was presented"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("versions", "offered", "admitted"),
    [
        (TlsVersions(minimum=ssl.TLSVersion.TLSv1_3), ssl.TLSVersion.TLSv1_2, False),
        (TlsVersions(minimum=ssl.TLSVersion.TLSv1_3), ssl.TLSVersion.TLSv1_3, True),
        (TlsVersions(maximum=ssl.TLSVersion.TLSv1_2), ssl.TLSVersion.TLSv1_3, False),
        (TlsVersions(ciphers=("ECDHE-ECDSA-AES256-GCM-SHA384",)), ssl.TLSVersion.TLSv1_2, True),
        (TlsVersions(ciphers=("ECDHE-RSA-AES256-GCM-SHA384",)), ssl.TLSVersion.TLSv1_2, False),
    ],
)
async def test_tls_version_and_cipher_restrictions_are_enforced(
    listener: Opened, own: Certificates, versions: TlsVersions, offered: ssl.TLSVersion, admitted: bool
) -> None:
    port, _ = await listener(tls_of(own, versions=versions))
    context = client_context(own.ca)
    context.load_cert_chain(own.client.cert, own.client.key)
    context.minimum_version = context.maximum_version = offered
    context.set_alpn_protocols(["h2", "http/1.1"])
    try:
        _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    except OSError, ssl.SSLError:
        assert not admitted
        return
    assert admitted
    writer.close()


async def test_client_rejects_a_server_whose_name_is_not_allowed(own: Certificates) -> None:
    rpc = make_server(ServerOptions(tls=tls_of(own)), "native")
    health.register(rpc)
    [url] = await rpc.start(["https://127.0.0.1:0"])
    for names, admitted in ((("server",), True), (("member",), False)):
        tls = ChannelTls(
            ca_file=own.ca, cert_file=own.client.cert, key_file=own.client.key, allowed=Allowed(names=names)
        )
        async with make_channel(url, channel_options(tls=tls), "native") as channel:
            call = channel.unary_unary(CHECK)(b"", timeout=SECONDS)
            if admitted:
                await call
            else:
                with pytest.raises(grpc.aio.AioRpcError, match="has none of the allowed names"):
                    await call
    await rpc.stop(0)


async def test_grpcio_server_reloads_renewed_certificates(own: Certificates) -> None:
    def echo(calls: list[Call]) -> None:
        for call in calls:
            call.reply(call.request)

    rpc = make_server(ServerOptions(tls=tls_of(own)), "grpcio")
    rpc.add_calls("/t.T/Echo", echo)
    [url] = await rpc.start(["https://127.0.0.1:0"])
    port = int(url.rpartition(":")[2])

    def shown() -> int:
        from tests.support.certificates import serial_of

        return serial_of(ssl.get_server_certificate(("127.0.0.1", port)))

    before = await asyncio.to_thread(shown)
    assert before == own.server.serial
    with capture_logs() as logs:
        own.renew_server()
        async with asyncio.timeout(SECONDS):
            while await asyncio.to_thread(shown) != own.server.serial:
                await asyncio.sleep(0.01)
    assert any("keep the old certificates" in one["event"] for one in logs)
    assert before != own.server.serial
    own.server.cert.write_text("nonsense")
    assert await asyncio.to_thread(shown), "what cannot be read changes nothing"
    await rpc.stop(0)
