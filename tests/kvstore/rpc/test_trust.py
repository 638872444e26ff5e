"""Tests which certificates listeners and channels trust, including after a CA removal or a certificate revocation."""

import asyncio
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

import grpc
import pytest

from kvstore.rpc import ChannelTls, ServerOptions, make_channel, make_server
from kvstore.rpc.http2.frames import PREFACE
from kvstore.rpc.live_tls import LiveTls
from kvstore.store.services import health
from tests.kvstore.rpc import tls_listeners
from tests.kvstore.rpc.tls_listeners import CHECK, Opened, ask_grpc, tls_of
from tests.support.certificates import Authority, Certificates, Pair
from tests.support.channels import channel_options

listener = tls_listeners.listener  # a fixture
own = tls_listeners.own  # a fixture

SECONDS = 60.0
VERSIONS = [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3]
SETTINGS = b"\0\0\0\4\0\0\0\0\0"


@pytest.fixture(autouse=True)
def quick_reloads(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("live_tls", "client.dialer_tls"):
        monkeypatch.setattr(f"kvstore.rpc.{module}.RELOAD_SECONDS", 0.02)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def trust(own: Certificates, *authorities: Path) -> Path:
    """Replace the file of trusted CAs atomically."""
    new = own.ca.with_name("trusted.new")
    new.write_bytes(b"".join(path.read_bytes() for path in authorities))
    return new.replace(own.ca.with_name("trusted.pem"))


class Caller:
    """A blocking TLS client that resumes its last session when the server allows it."""

    def __init__(self, stack: ExitStack, ca: Path, pair: Pair, *, http2: bool) -> None:
        self.context = ChannelTls(ca_file=ca, cert_file=pair.cert, key_file=pair.key).context()
        self.context.set_alpn_protocols(["h2" if http2 else "http/1.1"])
        self._request = PREFACE + SETTINGS if http2 else b"GET / HTTP/1.1\r\nhost: a\r\n\r\n"
        self._stack = stack
        self._session: ssl.SSLSession | None = None

    async def connect(self, port: int) -> ssl.SSLSocket | None:
        """Return a connection on which the server has responded, or None if the server rejected the client."""
        return await asyncio.to_thread(self._connect, port)

    def _connect(self, port: int) -> ssl.SSLSocket | None:
        with socket.create_connection(("127.0.0.1", port), SECONDS) as plain, suppress(ssl.SSLError, ConnectionError):
            secure = self.context.wrap_socket(plain, server_hostname="127.0.0.1", session=self._session)
            self._stack.enter_context(secure).sendall(self._request)
            if secure.recv(1):
                self._session = secure.session
                return secure
        return None

    async def until(self, port: int, *, accepted: bool) -> None:
        async with asyncio.timeout(SECONDS):
            while bool(await self.connect(port)) != accepted:
                await asyncio.sleep(0.05)


async def closed(secure: ssl.SSLSocket | None) -> None:
    """Wait until the server closes the connection."""

    def drain(secure: ssl.SSLSocket) -> None:
        with suppress(ssl.SSLError, ConnectionError):
            while secure.recv(4096):
                pass

    assert secure is not None
    await asyncio.to_thread(drain, secure)


@pytest.mark.slow
@pytest.mark.parametrize("version", VERSIONS, ids=lambda version: version.name)
async def test_a_removed_ca_is_refused_on_new_resumed_and_open_connections(
    listener: Opened, own: Certificates, stack: ExitStack, version: ssl.TLSVersion
) -> None:
    port, ask = await listener(replace(tls_of(own), client_ca_file=trust(own, own.ca)))
    old, new = (Caller(stack, own.ca, pair, http2=ask is ask_grpc) for pair in (own.client, own.other))
    old.context.maximum_version = version
    assert await old.connect(port)
    resumed = await old.connect(port)
    assert resumed is not None
    assert resumed.session_reused
    trust(own, own.other_ca)
    await new.until(port, accepted=True)
    assert not await old.connect(port)
    await closed(resumed)


@pytest.mark.slow
async def test_a_revoked_certificate_loses_its_connection(
    listener: Opened, own: Certificates, stack: ExitStack
) -> None:
    port, ask = await listener(tls_of(own, crl_file=own.revoke()))
    caller = Caller(stack, own.ca, own.client, http2=ask is ask_grpc)
    connection = await caller.connect(port)
    own.revoke(own.client)
    await closed(connection)
    assert not await caller.connect(port)


@pytest.mark.parametrize("version", VERSIONS, ids=lambda version: version.name)
async def test_grpcio_refuses_a_removed_ca(own: Certificates, stack: ExitStack, version: ssl.TLSVersion) -> None:
    server = make_server(ServerOptions(tls=replace(tls_of(own), client_ca_file=trust(own, own.ca))), "grpcio")
    [url] = await server.start(["https://127.0.0.1:0"])
    port = int(url.rpartition(":")[2])
    old, new = (Caller(stack, own.ca, pair, http2=True) for pair in (own.client, own.other))
    old.context.maximum_version = version
    try:
        assert await old.connect(port)
        trust(own, own.other_ca)
        await new.until(port, accepted=True)
        assert not await old.connect(port)
    finally:
        await server.stop(0)


async def test_tls_reload_closes_connections_only_if_a_ca_was_removed(own: Certificates) -> None:
    live = LiveTls(replace(tls_of(own), client_ca_file=trust(own, own.ca)))
    accepted: asyncio.Queue[asyncio.StreamWriter] = asyncio.Queue()
    server = await asyncio.start_server(lambda _, writer: accepted.put_nowait(writer), "127.0.0.1", ssl=live.context)
    context = ChannelTls(ca_file=own.ca, cert_file=own.client.cert, key_file=own.client.key).context()
    clients = [await asyncio.open_connection(*server.sockets[0].getsockname(), ssl=context) for _ in range(2)]
    # Keep the writers, because a garbage-collected writer closes its connection
    writers = [await accepted.get() for _ in clients]
    early, late = [writer.transport for writer in writers]
    assert live.admission.admits(early)

    trust(own, own.ca, own.other_ca)
    own.renew_server()
    live.refresh()
    trust(own)  # an empty CA file is invalid, so the reload ignores it
    live.refresh()
    assert not early.is_closing()

    trust(own, own.other_ca)
    live.refresh()
    assert early.is_closing()
    assert not live.admission.admits(late)
    for _, writer in clients:
        writer.transport.abort()
    late.abort()
    server.close()


@pytest.mark.parametrize(
    "distrust",
    [lambda own: trust(own, own.other_ca), lambda own: own.revoke(own.server)],
    ids=["removed CA", "revoked"],
)
async def test_channel_disconnects_from_a_server_that_is_no_longer_trusted(
    own: Certificates, distrust: Callable[[Certificates], Path]
) -> None:
    server = make_server(ServerOptions(tls=tls_of(own)), "native")
    health.register(server)
    [url] = await server.start(["https://127.0.0.1:0"])
    tls = ChannelTls(
        ca_file=trust(own, own.ca), crl_file=own.revoke(), cert_file=own.client.cert, key_file=own.client.key
    )
    options = channel_options(tls=tls)
    async with make_channel(url, options, "native") as channel, asyncio.timeout(SECONDS):
        await channel.unary_unary(CHECK)(b"")
        distrust(own)
        while await channel.unary_unary(CHECK)(b"").code() is grpc.StatusCode.OK:
            await asyncio.sleep(0.01)
        with pytest.raises(grpc.aio.AioRpcError, match=r"certificate verify failed|is revoked"):
            await channel.unary_unary(CHECK)(b"")
        trust(own, own.ca)
        own.revoke()
        await channel.unary_unary(CHECK)(b"", wait_for_ready=True)
    await server.stop(0)


async def test_certificate_chain_verification_is_the_same_on_every_python_version(
    own: Certificates, tmp_path: Path, stack: ExitStack
) -> None:
    """By default, Python demands extensions that these certificates lack."""
    intermediate = Authority(tmp_path, "intermediate", own.authority)
    pair = intermediate.sign("leaf")
    pair.cert.write_bytes(pair.cert.read_bytes() + intermediate.path.read_bytes())
    server = make_server(ServerOptions(tls=replace(tls_of(own), cert_file=pair.cert, key_file=pair.key)), "native")
    [url] = await server.start(["https://127.0.0.1:0"])
    port = int(url.rpartition(":")[2])
    try:
        assert await Caller(stack, own.ca, pair, http2=True).connect(port)
        assert await Caller(stack, intermediate.path, pair, http2=True).connect(port)
        assert not await Caller(stack, own.other_ca, pair, http2=True).connect(port)
    finally:
        await server.stop(0)


def test_channel_that_verifies_nothing_loads_no_system_certificates() -> None:
    """Loading them for each new channel would stall members with self-signed certificates."""
    assert ChannelTls(verify=False).context().cert_store_stats()["x509"] == 0
