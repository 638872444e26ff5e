"""Audits the HTTP requests that are not RPCs: pages, metrics, health checks, and those refused before routing."""

from typing import Any

from kvstore.audit_log.describe import TEXT_MAX
from kvstore.audit_log.record import address_of
from kvstore.audit_log.stream import AuditStream, timestamp
from kvstore.operations.gateway.json.origin import peer_of
from kvstore.operations.gateway.json.responses import JSON


def audited(app: Any, stream: AuditStream | None) -> Any:
    """Wrap an ASGI application, so that its responses are audited. Without a stream, return it unchanged."""
    if stream is None:
        return app

    async def serve(scope: Any, receive: Any, send: Any) -> None:
        async def send_audited(message: Any) -> None:
            if message["type"].endswith("http.response.start") and not _is_rpc_response(scope, message):
                _record(stream, scope, message["status"])
            await send(message)

        await app(scope, receive, send_audited)

    return serve


def _is_rpc_response(scope: Any, message: Any) -> bool:
    """Return whether the JSON gateway has responded, in which case the call is audited as an RPC."""
    return scope["path"].startswith("/v3") and JSON in message["headers"]


def _outcome(status: int) -> str:
    if status in (403, 421):  # refused because of the Origin or the Host header
        return "denied"
    if status >= 400:
        return "failed"
    return "ok"


def _record(stream: AuditStream, scope: Any, status: int) -> None:
    """Add an event if the audit policy wants it. All of these requests have the kind "status"."""
    outcome = _outcome(status)
    is_audited_denial = outcome == "denied" and stream.settings.wants("denied")
    if not is_audited_denial and not stream.settings.wants("status"):
        return

    peer = peer_of(scope)
    event: dict[str, Any] = {
        "kind": "status",
        "action": "HTTP",
        "user": "",
        "address": address_of(peer) if peer else "",
    }
    if forwarded_for := dict(scope["headers"]).get(b"x-forwarded-for"):
        # Keep the end of a long list, which the nearest proxies have written.
        event["forwarded_for"] = forwarded_for.decode("latin-1")[-TEXT_MAX:]
    event["request"] = {"method": scope.get("method", "GET")[:TEXT_MAX], "path": scope["path"][:TEXT_MAX]}
    event["outcome"] = outcome
    event["code"] = str(status)
    stream.add([stream.line(timestamp(), event)])
