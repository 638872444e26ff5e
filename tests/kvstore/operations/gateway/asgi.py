"""Calls the gateway's ASGI application without a socket."""

from collections.abc import Iterable

from starlette.applications import Starlette

from kvstore.member.http import make_pages
from kvstore.operations.gateway.app import make_app
from kvstore.rpc.server.counts import Counts
from tests.kvstore.store.live import LiveMember


class Answer:
    def __init__(self) -> None:
        self.status = 0
        self.headers: dict[str, str] = {}
        self.body = b""

    @property
    def short(self) -> tuple[int, str]:
        return self.status, self.body.decode()


async def ask(app: Starlette, target: str, method: str = "GET", headers: Iterable[tuple[bytes, bytes]] = ()) -> Answer:
    """Send one request to the ASGI application, as an HTTP server would."""
    path, _, query = target.partition("?")
    answer = Answer()

    async def receive() -> dict[str, object]:
        return {"type": "http.request", "body": b"", "more_body": False}

    async def send(message: dict[str, object]) -> None:
        if message["type"] == "http.response.start":
            answer.status = int(str(message["status"]))
            pairs: list[tuple[bytes, bytes]] = message["headers"]  # type: ignore[assignment]
            answer.headers = {name.decode(): value.decode() for name, value in pairs}
        else:
            body = message.get("body", b"")
            assert isinstance(body, bytes)
            answer.body += body

    scope = {
        "type": "http",
        "method": method,
        "path": path,
        "raw_path": path.encode(),
        "root_path": "",
        "query_string": query.encode(),
        "headers": list(headers),
        "http_version": "1.1",
        "scheme": "http",
    }
    await app(scope, receive, send)  # type: ignore[arg-type]
    return answer


def metrics_of(text: str) -> dict[str, float]:
    lines = [line.rpartition(" ") for line in text.splitlines() if line and not line.startswith("#")]
    return {name: float(value) for name, _, value in lines}


def app_of(member: LiveMember, **options: bool) -> Starlette:
    return make_app(make_pages(member.server, Counts()), **options)
