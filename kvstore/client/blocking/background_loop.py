"""Creates the event loop behind the blocking client. With uvloop, a call takes about a quarter less CPU time."""

import asyncio
import socket
import ssl
import sys
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, ParamSpec, TypeVar, final

P = ParamSpec("P")
R = TypeVar("R")


@final
class _LastingExecutor(ThreadPoolExecutor):
    """An executor that runs calls in the caller's thread once the main thread has exited.

    Python's thread pools reject work from then on, but other threads and exit handlers still need to resolve host
    names.
    """

    def submit(self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Future[R]:
        try:
            return super().submit(function, *args, **kwargs)
        except RuntimeError:
            future = Future[R]()
        try:
            future.set_result(function(*args, **kwargs))
        except Exception as error:  # `future.result()` raises this error
            future.set_exception(error)
        return future


def has_greenlets() -> bool:
    return "gevent" in sys.modules or "eventlet" in sys.modules


def new_loop() -> asyncio.AbstractEventLoop:
    loop = _fastest_loop()
    loop.set_default_executor(_LastingExecutor(thread_name_prefix="kvstore lookup"))
    return loop


def _fastest_loop() -> asyncio.AbstractEventLoop:
    if has_greenlets():  # with greenlets, use asyncio's loop, because uvloop would block the other greenlets
        return asyncio.new_event_loop()
    try:
        import uvloop
    except ImportError:  # uvloop is not available on Windows, for example
        return asyncio.new_event_loop()

    class ForkSafeLoop(uvloop.Loop):
        """Resolves host names in Python's threads, because libuv's threads make a forked child crash at exit."""

        async def create_connection(  # type: ignore[override]
            self, protocol: Any, host: Any = None, port: Any = None, **options: Any
        ) -> Any:
            if host is None:  # the caller passed a socket instead of a host
                return await super().create_connection(protocol, **options)
            if options.get("ssl"):
                options.setdefault("server_hostname", host)
            *others, last = await _addresses(host, port)
            for address in others:
                try:
                    return await super().create_connection(protocol, address, port, **options)
                except ssl.SSLError:
                    raise  # the host was reached, and trying the next address would hide the TLS error
                except OSError:
                    continue
            return await super().create_connection(protocol, last, port, **options)

    return ForkSafeLoop()


async def _addresses(host: str, port: int) -> list[str]:
    """Return the IP addresses of a host. Raises `socket.gaierror`."""
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        found = await asyncio.to_thread(socket.getaddrinfo, host, port, type=socket.SOCK_STREAM)
    return [socket.getnameinfo(address, socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)[0] for *_, address in found]
