"""Audits the HTTP requests that are not RPCs: pages, metrics, health checks, and those refused before routing."""

from typing import Any

from kvstore.gateway.json.rpc import JSON
from kvstore.server.audit.describe import TEXT_MAX
from kvstore.server.audit.record import address_of
from kvstore.server.audit.stream import AuditStream, timestamp


def audited(app: Any, stream: AuditStream | None) -> Any:
    """Wrap an ASGI application, if the audit stream is on."""
    if stream is None:
        return app

    async def serve(scope: Any, receive: Any, send: Any) -> None:
        async def sent(message: Any) -> None:
            # The gateway's responses are JSON, and the RPC behind them has its own event.
            if message["type"].endswith("http.response.start") and not (
                scope["path"].startswith("/v3") and JSON in message["headers"]
            ):
                _add(stream, scope, message["status"])
            await send(message)

        await app(scope, receive, sent)

    return serve


def _add(stream: AuditStream, scope: Any, status: int) -> None:
    outcome = "denied" if status in (403, 421) else "failed" if status >= 400 else "ok"
    if stream.settings.wants("status") or (outcome == "denied" and stream.settings.wants("denied")):
        host, port = scope.get("client") or ("", "")
        forwarded = dict(scope["headers"]).get(b"x-forwarded-for", b"").decode("latin-1")[-TEXT_MAX:]
        event = {
            "kind": "status",
            "action": "HTTP",
            "user": "",
            "address": address_of(f"{'ipv6' if ':' in host else 'ipv4'}:{host}:{port}") if host else "",
            **({"forwarded_for": forwarded} if forwarded else {}),
            "request": {"method": scope.get("method", "GET")[:TEXT_MAX], "path": scope["path"][:TEXT_MAX]},
            "outcome": outcome,
            "code": str(status),
        }
        stream.add([stream.line(timestamp(), event)])
