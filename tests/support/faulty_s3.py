"""A fake S3 server with one in-memory bucket, whose responses a test can replace. For a real server, see s3.py."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, unquote, urlsplit

import pytest

from tests.support.s3 import use_environment, wait_for_shipping_threads

URL = "s3://bucket/prod"


class Request(BaseHTTPRequestHandler):
    """One HTTP request to the fake S3 server. `verb` is PUT, GET, LIST, DELETE or POST."""

    protocol_version = "HTTP/1.1"

    def log_message(self, *_: object) -> None:
        pass

    def respond(self, status: int, body: bytes = b"", headers: dict[str, str] | None = None, sent: int = -1) -> bool:
        """Send a response. If `sent` is given, close the connection after that many bytes of the body."""
        self.send_response(status)
        usual = {"Content-Length": str(len(body)), "ETag": '"e"', "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
        for name, value in (usual | (headers or {})).items():
            self.send_header(name, value)
        self.end_headers()
        self.close_connection = 0 <= sent < len(body)
        self.wfile.write(body[:sent] if self.close_connection else body)
        return True

    def refuse(self, status: int, code: str) -> bool:
        return self.respond(status, f"<Error><Code>{code}</Code></Error>".encode())

    def hang(self) -> bool:
        """Give no response until the test is over."""
        self.server.is_over.wait()
        return self.refuse(403, "AccessDenied")

    def download(self, sent: int = -1) -> bool:
        data = self.server.files.get(self.key)
        if data is None:
            return self.refuse(404, "NoSuchKey")
        if "Range" not in self.headers:
            return self.respond(200, data, sent=sent)
        start = int(self.headers["Range"].removeprefix("bytes=").partition("-")[0])
        return self.respond(206, data[start:], {"Content-Range": f"bytes {start}-{len(data) - 1}/{len(data)}"}, sent)

    def _list(self, prefix: str, after: str, has_folders: bool) -> None:
        items = {}
        for name, data in sorted(self.server.files.copy().items()):
            folder, slash, _ = name.removeprefix(prefix).partition("/")
            if name.startswith(prefix) and slash and has_folders:
                items[folder] = f"<CommonPrefixes><Prefix>{prefix}{folder}/</Prefix></CommonPrefixes>"
            elif name.startswith(prefix) and name > after:
                when = "<LastModified>2026-01-01T00:00:00Z</LastModified>"
                items[name] = f"<Contents><Key>{name}</Key><Size>{len(data)}</Size>{when}</Contents>"
        self.respond(200, f"<ListBucketResult>{''.join(sorted(items.values()))}</ListBucketResult>".encode())

    def _serve(self) -> None:
        url = urlsplit(self.path)
        query = {name: values[0] for name, values in parse_qs(url.query).items()}
        self.key = unquote(url.path).removeprefix("/bucket/")
        self.verb = "LIST" if "list-type" in query else self.command
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.verbs.append(self.verb)
        if self.server.fault(self):
            return
        if self.verb == "LIST":
            self._list(query.get("prefix", ""), query.get("start-after", ""), "delimiter" in query)
        elif self.verb == "GET":
            self.download()
        elif self.verb == "PUT":
            self.server.files[self.key] = self.body
            self.respond(200)
        elif self.verb == "DELETE":
            self.server.files.pop(self.key, None)
            self.respond(204)
        else:  # bulk deletes and multipart uploads are not supported
            self.refuse(400, "NotImplemented")

    do_GET = do_PUT = do_POST = do_DELETE = _serve


class FaultyS3(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Request)
        self.files: dict[str, bytes] = {}
        self.verbs: list[str] = []
        self.is_over = threading.Event()
        # This hook sees each request first, and returns true if it has responded.
        self.fault: Callable[[Request], object] = lambda _: False

    def forbid(self, *verbs: str) -> None:
        self.fault = lambda request: request.verb in verbs and request.refuse(403, "AccessDenied")

    def handle_error(self, *_: object) -> None:
        """Ignore errors, because clients may close their connections at any time."""


@contextmanager
def faulty_s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[FaultyS3]:
    with FaultyS3() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        use_environment(monkeypatch, f"127.0.0.1:{server.server_port}")
        try:
            yield server
        finally:
            server.is_over.set()
            wait_for_shipping_threads()
            server.shutdown()
