"""TLS listeners of each kind, and clients that tell whether a listener admits them."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from kvstore.rpc import (
    ChannelOptions,
    ChannelTls,
    ServerOptions,
    ServerTls,
    make_channel,
    make_peer_server,
    make_server,
)
from kvstore.rpc.server.http1 import Http1Handover, Http1Listener
from kvstore.rpc.tls import client_context
from kvstore.store.services import health
from tests.support.certificates import Certificates, Pair

CHECK = "/grpc.health.v1.Health/Check"
Opened = Callable[..., Any]


@pytest.fixture
def own(tmp_path: Path) -> Certificates:
    return Certificates(tmp_path)


def tls_of(own: Certificates, **more: Any) -> ServerTls:
    pair = own.server
    return ServerTls(cert_file=pair.cert, key_file=pair.key, client_ca_file=own.ca, client_auth=True, **more)


async def app(scope: Any, receive: Any, send: Any) -> None:
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"0")]})
    await send({"type": "http.response.body", "body": b""})


@pytest.fixture(
    params=[
        "gRPC's port",
        "the peers' port",
        "HTTP on gRPC's port",
        "HTTP on a port of its own",
        "gRPC's port, relayed",
    ]
)
async def listener(request: pytest.FixtureRequest) -> AsyncIterator[Opened]:
    """Yield a listener factory: `port, ask = await listener(tls)`.

    `await ask(port, own, pair)` returns whether a client with the certificate `pair` is admitted.
    """
    closing: list[Any] = []

    async def opened(tls: ServerTls) -> tuple[int, Any]:
        if request.param == "HTTP on a port of its own":
            handover = Http1Handover(app)
            listener = Http1Listener(handover, tls)
            [url] = await listener.start(["https://127.0.0.1:0"])
            closing.append(lambda: handover.stop(0))
            closing.append(listener)
            return int(url.rpartition(":")[2]), ask_http
        if request.param == "the peers' port":
            server = make_peer_server([], "native", tls)
            server.add_generic_rpc_handlers((_Health(),))
            port = server.add_insecure_port("127.0.0.1:0")
            await server.start()
            closing.append(lambda: server.stop(0))
            return port, ask_grpc
        rpc = make_server(ServerOptions(tls=tls, relays=int("relayed" in request.param)), "native")
        health.register(rpc)
        rpc.http1 = Http1Handover(app)
        [url] = await rpc.start(["https://127.0.0.1:0"])
        closing.append(lambda: rpc.stop(0))
        return int(url.rpartition(":")[2]), ask_grpc if request.param.startswith("gRPC") else ask_http

    yield opened
    for one in reversed(closing):
        if isinstance(one, Http1Listener):
            one.close()
        else:
            await one()


class _Health(grpc.GenericRpcHandler):  # type: ignore[type-arg]
    def service(self, details: grpc.HandlerCallDetails) -> Any:
        async def check(request: bytes, context: Any) -> bytes:
            return b""

        return grpc.unary_unary_rpc_method_handler(check)


async def ask_grpc(port: int, own: Certificates, pair: Pair) -> bool:
    tls = ChannelTls(ca_file=own.ca, cert_file=pair.cert, key_file=pair.key)
    options = ChannelOptions(tls=tls, connect_timeout_ms=60_000)  # a relay may still be starting
    async with make_channel(f"https://127.0.0.1:{port}", options, "native") as channel:
        call = channel.unary_unary(CHECK)(b"", timeout=60)
        code = await call.code()
        assert code in (grpc.StatusCode.OK, grpc.StatusCode.UNAVAILABLE)
        return code is grpc.StatusCode.OK


async def ask_http(port: int, own: Certificates, pair: Pair) -> bool:
    context = client_context(own.ca)
    context.load_cert_chain(pair.cert, pair.key)
    context.set_alpn_protocols(["http/1.1"])
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
        writer.write(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
        line = await reader.readline()
    except OSError, ssl.SSLError:
        return False
    writer.close()
    return line.startswith(b"HTTP/1.1 200")
