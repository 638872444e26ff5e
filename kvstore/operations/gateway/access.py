"""Checks the sender of an HTTP request, and its Host and Origin headers, before any routing.

    a foreign Host without TLS, if a page could send it  ->  421, which prevents DNS rebinding (CVE-2018-5702)
    a stranger, while authentication is off              ->  403; under /v3/, the RPC server refuses it
    an Origin that is not in --cors                      ->  no CORS headers, so the browser hides the response from
                                                             the web page; 403 under /v3/ (CVE-2018-1098)
    the header of --oidc-header                          ->  Authorization, unless that holds a token already
    OPTIONS                                              ->  200
    /v3beta/...                                          ->  /v3/..., as in etcd since 3.4

A web site that points its own name at a member makes the browser's requests same-origin, so only their Host gives them
away. A browser sends Origin with every WebSocket and every request but GET and HEAD. So a POST without Origin, as from
etcd's clients, may have any Host. So may the health checks, which load balancers send under names of their own.
"""

from collections.abc import Callable
from typing import Any, Final, final

from kvstore.errors import STRANGER
from kvstore.operations.gateway.json.origin import peer_of
from kvstore.operations.gateway.json.responses import refuse
from kvstore.rpc.certificate_address import is_ip_address

V3: Final = "/v3/"
OLD_V3: Final = "/v3beta/"
EVERY: Final = "*"
HEALTH_CHECKS: Final = ("/health", "/livez", "/readyz")
VERSION: Final = "/version"  # etcd's JSON clients get it before their first POST
CORS_HEADERS: Final = (
    (b"access-control-allow-headers", b"accept, content-type, authorization, idempotency-key"),
    (b"access-control-allow-methods", b"POST, GET, OPTIONS, PUT, DELETE"),
)


@final
class Access:
    """An ASGI application that forwards allowed requests: those under /v3/ to `gateway`, the others to `endpoints`."""

    def __init__(
        self,
        endpoints: Any,
        gateway: Any,
        *,
        hosts: frozenset[str] = frozenset(),
        origins: frozenset[str] = frozenset(),
        token_header: str = "",
        is_stranger: Callable[[str], bool] = lambda peer: False,
    ) -> None:
        """Wrap the two applications, and set which hosts and origins may reach them.

        gateway: None if /v3/ is not served.
        hosts: the member's host names, in lower case; "*" allows all.
        origins: the foreign origins that are allowed; "*" allows all.
        token_header: the header in which a proxy passes the user's token, or "" if there is none.
        is_stranger: whether a client with this address is refused.
        """
        self._endpoints = endpoints
        self._gateway = gateway
        self._hosts = hosts
        self._origins = origins
        self._token_header = token_header.encode()
        self._is_stranger = is_stranger

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["path"].startswith(OLD_V3):
            scope = {**scope, "path": V3 + scope["path"].removeprefix(OLD_V3)}
        headers = dict(scope["headers"])
        if self._token_header in headers and not _has_token(headers):
            authorization = (b"authorization", headers[self._token_header])
            scope = {**scope, "headers": [*scope["headers"], authorization]}

        host = headers.get(b"host", b"").decode("latin-1")
        origin = headers.get(b"origin", b"").decode("latin-1")
        allowed_origin = self._allowed_origin(origin)
        if not allowed_origin and _may_be_rebound(scope, origin) and not self._is_own(hostname(host)):
            await refuse(scope, send, 421, f"the host {hostname(host)[:100]!r} is not in --host-whitelist")
            return

        if allowed_origin:
            allow_header = (b"access-control-allow-origin", allowed_origin.encode("latin-1"))
            send = _with_headers(send, (*CORS_HEADERS, allow_header))

        if scope["type"] == "http" and scope["method"] == "OPTIONS":
            await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"0")]})
            await send({"type": "http.response.body", "body": b""})
        elif self._gateway is not None and scope["path"].startswith(V3):
            if allowed_origin or not _is_cross_origin(origin, host):
                await self._gateway(scope, receive, send)
            else:
                await refuse(scope, send, 403, f"the origin {origin[:100]!r} is not in --cors")
        elif scope["type"] == "websocket":
            await refuse(scope, send, 404, "404 page not found")
        elif not scope["path"].startswith(HEALTH_CHECKS) and self._is_stranger(peer_of(scope)):
            await refuse(scope, send, 403, STRANGER.message)
        else:
            await self._endpoints(scope, receive, send)

    def _is_own(self, host: str) -> bool:
        """Return whether no web site can have this host. A name without a dot, such as localhost, is not public."""
        return "." not in host or is_ip_address(host) or not self._hosts.isdisjoint((host.lower(), EVERY))

    def _allowed_origin(self, origin: str) -> str:
        """Return the value for Access-Control-Allow-Origin, or "" if --cors does not allow the origin."""
        if EVERY in self._origins:
            return EVERY
        if origin in self._origins:
            return origin
        return ""


def _may_be_rebound(scope: Any, origin: str) -> bool:
    """Return whether a web page could have sent this request under its own site's name, and learn something by it."""
    if scope["scheme"] not in ("http", "ws"):  # the certificate would not have that name
        return False
    if origin:
        return True
    is_harmless = scope["path"].startswith((*HEALTH_CHECKS, VERSION))
    return scope.get("method") in ("GET", "HEAD") and not is_harmless


def _has_token(headers: dict[bytes, bytes]) -> bool:
    """Return whether Authorization holds a token. A proxy's Basic credentials mean nothing to a member."""
    authorization = headers.get(b"authorization")
    if authorization is None:
        return False
    return not authorization.lower().startswith(b"basic ")


def _is_cross_origin(origin: str, host: str) -> bool:
    if not origin:
        return False
    _, _, origin_host = origin.partition("://")
    return origin_host != host


def hostname(host: str) -> str:
    """Return the value of a Host header without its port."""
    if host.startswith("["):  # such as [::1]:2379
        address, _, _ = host.removeprefix("[").partition("]")
        return address
    if host.count(":") == 1:
        name, _, _ = host.partition(":")
        return name
    return host


def _with_headers(send: Any, headers: tuple[tuple[bytes, bytes], ...]) -> Any:
    """Wrap an ASGI `send`, so that it adds the headers to the response."""

    async def send_with_headers(message: Any) -> None:
        if message["type"].endswith(("http.response.start", "websocket.accept")):
            message = {**message, "headers": [*message.get("headers", ()), *headers]}
        await send(message)

    return send_with_headers
