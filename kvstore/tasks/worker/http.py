"""A small HTTP server with threads of its own, so that it responds while a task blocks the worker's event loop."""

import re
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Final, TypeAlias

from kvstore.client.durations import InvalidOption
from kvstore.client.logs import Logger
from kvstore.rpc.address import split

Responder: TypeAlias = Callable[[str], tuple[int, bytes]]  # returns the status and the body for a path

log = Logger("kvstore.tasks.worker")

CLIENT_SECONDS: Final = 10.0  # the time after which an idle connection is closed
POLL_SECONDS: Final = 0.1  # how often the server checks whether it should stop


@contextmanager
def serve_http(address: str, respond: Responder) -> Iterator[None]:
    """Serve during the block. Raises `InvalidOption` if the address cannot be used."""
    host, port = _parse_address(address)
    try:
        server = _Server(host, port, respond)
    except OSError as error:
        raise InvalidOption(f"cannot serve metrics at {address}: {error.strerror}") from None

    with server:
        threading.Thread(target=server.serve_forever, args=[POLL_SECONDS], name="metrics", daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()


def _parse_address(address: str) -> tuple[str, int]:
    if re.fullmatch(r"[^/]*:[0-9]{1,5}", str(address)):  # "127.0.0.1:9464" or "[::1]:9464", but no URL
        host, port = split(address)
        if port < 2**16:
            return host, port
    raise InvalidOption(f"the metrics address must be HOST:PORT, such as 127.0.0.1:9464, not {address!r:.200}")


class _Server(ThreadingHTTPServer):
    def __init__(self, host: str, port: int, respond: Responder) -> None:
        if host == "0.0.0.0" and socket.has_dualstack_ipv6():  # a cluster member treats it as IPv4 and IPv6 too
            host = "::"
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.respond = respond
        super().__init__((host, port), _Handler)

    def handle_error(self, *_: object) -> None:
        error = sys.exception()
        if not isinstance(error, OSError):  # a client may hang up at any time
            log.error("could not serve metrics", exc_info=error)


class _Handler(BaseHTTPRequestHandler):
    server: _Server
    timeout = CLIENT_SECONDS

    def do_GET(self) -> None:
        path, _, _query = self.path.partition("?")
        status, body = self.server.respond(path)
        self.send_response(status)
        self.send_header("Content-Type", "text/plain; version=0.0.4; charset=utf-8")  # Prometheus's text format
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def do_HEAD(self) -> None:
        self.do_GET()

    def log_message(self, *_: object) -> None:
        pass
