"""A TCP relay on loopback that combines a client's closely spaced writes into one."""

import socket
import socketserver
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

HOLD_SECONDS = 0.02
READ_BYTES = 1 << 20


@contextmanager
def batching_relay(port: int) -> Iterator[int]:
    """Relay connections to `port`, and yield the port that clients connect to."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with socket.create_connection(("127.0.0.1", port)) as server:
                responses = threading.Thread(target=_copy, args=(server, self.request, 0), daemon=True)
                responses.start()
                _copy(self.request, server, HOLD_SECONDS)
                responses.join()

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as relay:
        relay.daemon_threads = True
        threading.Thread(target=relay.serve_forever, daemon=True).start()
        try:
            yield relay.server_address[1]
        finally:
            relay.shutdown()


def _copy(source: socket.socket, target: socket.socket, hold_seconds: float) -> None:
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while source.recv(1, socket.MSG_PEEK):
            time.sleep(hold_seconds)
            target.sendall(source.recv(READ_BYTES))
    with suppress(OSError):
        target.shutdown(socket.SHUT_WR)
