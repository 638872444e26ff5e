"""Fuzzes the gateway over HTTP/1.1 and WebSocket, up to the handlers. Each piece of an input is one socket read.

httptools and wsproto parse the bytes, and kvstore interprets the paths, headers and bodies. No request may cause an
internal error, and no resource may stay allocated after the client disconnects.
"""

import re
from functools import cache, partial
from types import SimpleNamespace
from typing import Any

from kvstore.common.memory_budget import ResponseBudget
from kvstore.operations.gateway import ui
from kvstore.operations.gateway.access import Access
from kvstore.operations.gateway.app import make_app
from kvstore.operations.gateway.json.routes import ROUTES
from kvstore.operations.gateway.json.rpc import Gateway
from kvstore.rpc.options import ServerOptions
from kvstore.rpc.server.base import Call
from kvstore.rpc.server.http1 import Http1Handover
from kvstore.rpc.server.native import NativeServer
from tests.kvstore.fuzz.guided.support import CUT, Responder, Wire, run

MODULES = (
    *("kvstore.operations.gateway.access", "kvstore.operations.gateway.json", "kvstore.operations.gateway.ui"),
    *("kvstore.rpc.server.http1", "uvicorn.protocols.http", "uvicorn.protocols.websockets"),
)
HEADERS = (
    *(b"origin: http://b", b"grpc-timeout: 9S", b"idempotency-key: k", b"authorization: Bearer t"),
    *(b"grpc-metadata-a: b", b"expect: 100-continue", b"connection: close", b"if-none-match: x"),
)
WORDS = (
    *(header + b"\r\n" for header in HEADERS),
    b"OPTIONS",
    b"HEAD",
    b"/v3beta/",
    b"%00",
    b"%ff",
    b"[::1]",
    b"\\ud800",
)

PATHS = ("/v3/kv/put", "/v3/kv/txn", "/v3/watch", "/v3/maintenance/snapshot")
LENGTH = b"content-length: *"  # the target replaces the star with the length of the rest of the piece
UPGRADE = (
    b"connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n"
    b"sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\nsec-websocket-protocol: Bearer, t"
)


def head(start: bytes, *headers: bytes) -> bytes:
    return b"\r\n".join([start + b" HTTP/1.1", b"host: a:1", *headers, b"\r\n"])


def seeds() -> list[bytes]:
    put = b'{"key": "YQ==", "lease": "7"}'
    watch = b'{"create_request": {"key": "YQ"}}'
    chunked = [b"%x\r\n%b\r\n" % (len(part), part) for part in (watch[:9], watch[9:] + watch, b"")]
    return [
        head(b"POST /v3/kv/put", LENGTH, *HEADERS[:5]) + put + CUT + head(b"GET /ui/"),
        head(b"POST /v3beta/maintenance/snapshot", LENGTH),
        head(b"GET /ui/lib/bytes.js") + head(b"OPTIONS /"),
        CUT.join([head(b"POST /v3/watch", b"transfer-encoding: chunked"), *chunked]),
        *(
            CUT.join(
                [head(b"GET " + path, UPGRADE), bytes([0x81, 0x80 | len(body), 0, 0, 0, 0]) + body, b"\x88\x80abcd"]
            )
            for path, body in ((b"/v3/watch", watch), (b"/v3/kv/put", put))
        ),
    ]


def check(data: bytes) -> bool:
    reads = [one.replace(LENGTH, LENGTH[:-1] + b"%d" % len(one.partition(b"\r\n\r\n")[2])) for one in data.split(CUT)]
    return re.match(rb"HTTP/1.1 (200|101)", run(_serve(reads))) is not None


@cache
def _pages() -> Any:
    """Return an app with only the web UI. The pages that show a member's state are left out, as they need a member."""
    app = make_app(SimpleNamespace(health=SimpleNamespace(routes=list), expose=_pages), metrics_only=True)
    app.router.routes[:] = ui.routes()
    return app


def _reply(calls: list[Call]) -> None:
    for call in calls:
        call.reply(b"")


async def _serve(reads: list[bytes]) -> bytes:
    uploads = ResponseBudget(1000)
    server = NativeServer(ServerOptions(uploads=uploads))
    for route in map(ROUTES.__getitem__, PATHS):
        if route.server_streaming:
            server.add_stream(route.method, partial(Responder, lambda _: b""))
        else:
            server.add_calls(route.method, _reply)
    app = Access(_pages(), Gateway(server.local, 500), hosts=frozenset({"a"}), origins=frozenset({"http://b"}))
    handover = Http1Handover(app, uploads=uploads)
    written = await Wire(handover.protocol()).exchange(reads)
    assert (len(handover.slots.open), uploads.used) == (0, 0)
    return written
