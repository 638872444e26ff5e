"""A web site that points its own name at a member cannot read it through a visitor's browser."""

from typing import Any

import pytest

from kvstore.operations.gateway.access import Access

SITE = "news.example:2379"
PAGE_REQUESTS = [
    ("POST", "/v3/kv/range", True),
    ("POST", "/v3beta/kv/range", True),
    ("WEBSOCKET", "/v3/watch", True),
    ("GET", "/metrics", False),  # a same-origin GET has no Origin
    ("HEAD", "/metrics", False),
    ("GET", "/debug/vars", False),
    ("GET", "/ui/", False),
]


async def status(method: str, path: str, host: str, origin: str = "", tls: bool = False, **allowed: Any) -> int:
    sent: list[dict[str, Any]] = []

    async def send(message: dict[str, Any]) -> None:
        sent.append(message)

    async def serve(scope: Any, receive: Any, send: Any) -> None:
        await send({"type": "http.response.start", "status": 200})

    headers = [(b"host", host.encode()), *([(b"origin", origin.encode())] if origin else [])]
    if method == "WEBSOCKET":
        scope = {"type": "websocket", "scheme": "wss" if tls else "ws"}
    else:
        scope = {"type": "http", "scheme": "https" if tls else "http", "method": method}
    await Access(serve, serve, **allowed)({**scope, "path": path, "headers": headers}, None, send)
    return int(sent[0]["status"])


@pytest.mark.parametrize(("method", "path", "has_origin"), PAGE_REQUESTS)
async def test_page_is_served_only_under_a_name_of_the_member(method: str, path: str, has_origin: bool) -> None:
    async def ask(host: str, **options: Any) -> int:
        return await status(method, path, host, f"http://{host}" if has_origin else "", **options)

    for host in (SITE, "news.example.", "127.0.0.1.news.example", "localhost.news.example:1"):
        assert await ask(host, hosts=frozenset({"db.example"})) == 421, host
    for host in ("localhost:1", "127.0.0.1:1", "[::1]:1", "10.0.0.1", "m1:1", "DB.example:1"):
        assert await ask(host, hosts=frozenset({"db.example"})) == 200, host
    assert await ask(SITE) == 421
    assert await ask(SITE, hosts=frozenset("*")) == 200
    assert await ask(SITE, tls=True) == 200


@pytest.mark.parametrize(
    ("method", "path"),
    [("POST", "/v3/kv/range"), ("WEBSOCKET", "/v3/watch"), ("GET", "/version"), ("GET", "/health"), ("GET", "/readyz")],
)
async def test_programs_and_probes_may_use_any_name(method: str, path: str) -> None:
    assert await status(method, path, SITE) == 200


async def test_origin_that_is_allowed_may_use_any_name() -> None:
    origin = "https://app.example"
    assert await status("POST", "/v3/kv/range", SITE, origin, origins=frozenset({origin})) == 200
