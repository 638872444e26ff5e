"""Serves the web UI at /ui/. The files in kvstore/ui are read on each request.

    app.js        the frame: navigation, login and footer
    views/        one module for each entry of the navigation
    components/   the parts that views are built from
    lib/          calls to the API, conversions, and the state that views share

The files contain no data from the store. The web UI gets its data from /v3/, with the permissions of its user.
It cancels and deletes tasks through ui_bulk.py.
"""

import asyncio
import hashlib
import re
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final, final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from kvstore.operations.gateway.health import failure
from kvstore.operations.gateway.json.responses import Receive, Scope, Send, refuse
from kvstore.rpc.server.local import LocalMethods

FOLDER: Final = Path(__file__).parents[2] / "ui"
NAME: Final = re.compile(r"(?:components/|lib/|views/)?[a-z-]{1,64}\.(html|js|css|svg)")  # such as views/keys.js
TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "svg": "image/svg+xml",
}
# The web UI may load and run only this member's files, and no other site may frame it. Trusted Types ensure that all
# markup comes from the lit-html templates in those files, so user data can never become markup.
POLICY: Final = "; ".join(
    (
        "default-src 'none'",
        "script-src 'self'",
        "style-src 'self'",
        "img-src 'self'",
        "connect-src 'self'",
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
        "require-trusted-types-for 'script'",
        "trusted-types lit-html",
    )
)
HEADERS: Final = {
    "content-security-policy": POLICY,
    "x-content-type-options": "nosniff",
    "x-frame-options": "DENY",
    "referrer-policy": "no-referrer",
    "cross-origin-resource-policy": "same-origin",
    "cache-control": "no-cache",  # always revalidate, so that an upgrade never mixes old and new files
}


def routes() -> list[Route]:
    return [
        Route("/ui", _to_folder),
        Route("/ui/", _file),
        Route("/ui/{name}", _file),
        Route("/ui/{folder}/{name}", _file),
    ]


def bulk_routes(methods: LocalMethods) -> list[Route]:
    return [Route(f"/ui/tasks/{one}", _BulkAction(one, methods), methods=["POST"]) for one in ("cancel", "delete")]


@final
class _BulkAction:
    """An ASGI application for one action of ui_bulk.py."""

    def __init__(self, action: str, methods: LocalMethods) -> None:
        self._action = action
        self._methods = methods

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        # A browser sends this type for another site only if --cors allows that site.
        if Request(scope).headers.get("content-type") != "application/json":
            await refuse(scope, send, 415, "the content type must be application/json")
            return
        serve = await asyncio.to_thread(_load_bulk_actions)
        await serve(self._action, self._methods, scope, receive, send)


def _load_bulk_actions() -> Callable[[str, LocalMethods, Scope, Receive, Send], Awaitable[None]]:
    """This imports the client, which takes too long for the event loop."""
    from kvstore.operations.gateway.ui_bulk import serve

    return serve


async def _to_folder(request: Request) -> Response:
    """Redirect to /ui/ with a relative URL, which also works behind a proxy that serves the member under a path."""
    return Response(status_code=307, headers={"location": "ui/"})


async def _file(request: Request) -> Response:
    name = "/".join(request.path_params.values()) or "index.html"
    match = NAME.fullmatch(name)
    if match is None:
        return failure(404, "404 page not found")
    try:
        content = await asyncio.to_thread((FOLDER / name).read_bytes)
    except FileNotFoundError:
        return failure(404, "404 page not found")

    headers = {**HEADERS, "etag": f'"{hashlib.sha256(content).hexdigest()[:32]}"'}
    if request.headers.get("if-none-match") == headers["etag"]:
        return Response(status_code=304, headers=headers)
    extension = match[1]
    return Response(content, headers={**headers, "content-type": TYPES[extension]})
