"""Accept connections, but refuse those that would use up the reserved file descriptors (common/descriptors.py).

`loop.create_server` is not used, because it reports a TLS connection only after the handshake. Clients that never begin
a handshake could then hold every descriptor unnoticed.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable
from typing import Any, Final, final

import structlog

from kvstore.common import descriptors
from kvstore.common.descriptors import Callers
from kvstore.rpc.certificate_policy import TLS_REFUSALS
from kvstore.rpc.live_tls import LiveTls

log = structlog.get_logger(__name__)

BACKLOG: Final = 4096  # connections the kernel holds while the loop is busy
ACCEPTS_MAX: Final = 16  # maximum number of connections accepted per event loop iteration
TLS_ACCEPTS_MAX: Final = 4  # fewer, because each handshake computes for milliseconds
PAUSE_SECONDS: Final = 0.1  # accepting pauses this long when the kernel lacks descriptors or memory
WARNING_SECONDS: Final = 60.0  # minimum interval between log messages about refused connections
TLS_HANDSHAKE: Final = b"\x16"  # the first byte that a TLS client sends


@final
class Refusals:
    """Counts the connections that one kind of listener has refused, and logs the count at intervals."""

    def __init__(self, listener: str, warn: Callable[..., None] | None = None) -> None:
        self._warn = warn  # called instead of `log.warning` in a child process that has no log
        self._listener = listener
        self._count = 0
        self._warn_at = 0.0

    def add(self, reason: str) -> None:
        self._count += 1
        now = asyncio.get_running_loop().time()
        if now >= self._warn_at:
            self._warn_at = now + WARNING_SECONDS
            warn = self._warn or log.warning
            warn(
                "refusing connections",
                reason=reason,
                listener=self._listener,
                refused=self._count,
                open_files_limit=descriptors.limit(),
                what_to_do="find the client that leaks connections, or raise the limit on open files (ulimit -n)",
            )


@final
class Listener:
    """Serves a listening socket until `close`. A refused connection is closed, so its client tries another member."""

    def __init__(
        self,
        listening: socket.socket,
        protocol: Callable[[], asyncio.BaseProtocol],
        callers: Callers = Callers.CLIENTS,
        backlog: int = BACKLOG,
        *,
        tls: LiveTls | None = None,
        handshake_seconds: float | None = None,
        warn: Callable[..., None] | None = None,
        on_tls_refusal: Callable[[Any, Any, str], None] = TLS_REFUSALS.add,
    ) -> None:
        self.socket = listening
        self._protocol = protocol
        self._callers = callers
        self._on_tls_refusal = on_tls_refusal
        self._tls_options: dict[str, Any] = {}
        if tls is not None:
            self._tls_options = {"ssl": tls.context, "ssl_handshake_timeout": handshake_seconds}
        self._loop = asyncio.get_running_loop()
        self._opening: set[asyncio.Task[None]] = set()
        self._refusals = Refusals(callers.name.lower(), warn)
        listening.listen(backlog)
        listening.setblocking(False)
        self._resume()

    def close(self) -> None:
        """Stop accepting connections, and abort unfinished handshakes. Open connections are not affected."""
        if self._is_open:
            self._loop.remove_reader(self.socket.fileno())
            self.socket.close()
        for task in self._opening:
            # Let the task start before cancelling it. Otherwise, it would have no transport to close its socket.
            self._loop.call_soon(task.cancel)

    @property
    def _is_open(self) -> bool:
        return self.socket.fileno() >= 0

    def _resume(self) -> None:
        if self._is_open:
            self._loop.add_reader(self.socket.fileno(), self._accept)

    def _accept(self) -> None:
        ceiling = descriptors.ceiling(self._callers)
        for _ in range(TLS_ACCEPTS_MAX if self._tls_options else ACCEPTS_MAX):
            try:
                connection, peer = self.socket.accept()
            except BlockingIOError, ConnectionError:
                return
            except OSError as error:
                self._loop.remove_reader(self.socket.fileno())
                self._loop.call_later(PAUSE_SECONDS, self._resume)
                self._refusals.add(error.strerror or str(error))
                return

            # The kernel assigns the lowest free number, so all descriptors below this one are in use.
            if connection.fileno() >= ceiling:
                connection.close()
                self._refusals.add("the remaining file descriptors are reserved")
            else:
                task = self._loop.create_task(self._open(connection, peer))
                self._opening.add(task)
                task.add_done_callback(self._opening.discard)

    async def _open(self, connection: socket.socket, peer: Any) -> None:
        is_ready = False
        try:
            local = connection.getsockname()
            if connection.family != socket.AF_UNIX:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            first_byte = await self._peek(connection) if self._tls_options else None
            is_ready = first_byte != b""  # a probe of the port closes without a word, and is no refusal
        except OSError:  # the client has gone, or has sent nothing in time
            pass
        finally:
            if not is_ready:
                connection.close()
        if not is_ready:
            return
        try:
            await self._loop.connect_accepted_socket(self._protocol, connection, **self._tls_options)
        except (OSError, RuntimeError) as error:  # the transport has closed the socket
            if first_byte is not None:
                self._on_tls_refusal(peer, local, _explain_handshake(first_byte, error))

    async def _peek(self, connection: socket.socket) -> bytes:
        """Return the client's first byte without consuming it, or b"" if the client has closed the connection."""
        is_readable = asyncio.Event()
        self._loop.add_reader(connection.fileno(), is_readable.set)
        try:
            async with asyncio.timeout(self._tls_options["ssl_handshake_timeout"]):
                await is_readable.wait()
        finally:
            self._loop.remove_reader(connection.fileno())
        return connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)


def _explain_handshake(first_byte: bytes, error: Exception) -> str:
    if first_byte != TLS_HANDSHAKE:
        return "it does not use TLS, which this port requires"
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is not trusted: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        return f"the TLS handshake failed: {error}"
    # Python's clients send no alert when they reject a certificate.
    return "it left the TLS handshake, as it would if it did not trust this member's certificate"
