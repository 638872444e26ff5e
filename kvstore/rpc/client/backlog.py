"""Measures how much of what a connection has sent is still on its way."""

import asyncio
import socket
import sys
from contextlib import suppress
from typing import Final

_SO_NWRITE: Final = 0x1024  # macOS has this socket option, but Python has no name for it


def undelivered_bytes(transport: asyncio.Transport | None) -> int:
    """Return the bytes that the peer's machine has not acknowledged. On Windows, those in the kernel do not count."""
    if transport is None or transport.is_closing():
        return 0
    sock = transport.get_extra_info("socket")
    size = transport.get_write_buffer_size()
    with suppress(OSError):
        if sys.platform == "linux":
            import fcntl
            import termios

            queued = fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4))
            size += int.from_bytes(queued, sys.byteorder)
        elif sys.platform == "darwin":
            size += sock.getsockopt(socket.SOL_SOCKET, _SO_NWRITE)
    return size
