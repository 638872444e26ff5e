"""Lets a member live in an ordinary program, whose main thread may return, and which may fork."""

import functools
import os
import socket
import stat
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Final, final

from raft.errors import Forked
from raft.runtime import Runtime

_WILDCARDS: Final = frozenset({"0.0.0.0", "::"})

# Every command asks for this, and the system call would take a thirtieth of its time.
process_id: Final = functools.cache(os.getpid)

# For each running member, a function that tells whether a file descriptor is its lock or one of its sockets.
_claims: Final[list[Callable[[int], bool]]] = []
_inherited: Final[list[Callable[[int], bool]]] = []  # those of the members that ran when this process was forked


@final
class DaemonExecutor(ThreadPoolExecutor):
    """One daemon thread. The base class, which asyncio demands, refuses all work once the main thread has returned."""

    def __init__(self, name: str) -> None:
        super().__init__(max_workers=1)
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)
        self._thread.start()

    def submit[T](self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        future = Future[T]()
        self._calls.put(partial(_complete, future, partial(function, *args, **kwargs)))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        self._calls.put(None)
        if wait:
            self._thread.join()

    def _work(self) -> None:
        while call := self._calls.get():
            call()
            del call  # its arguments may be a whole dump


def _complete[T](future: Future[T], call: Callable[[], T]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(call())
        except BaseException as error:  # the future's owner raises it
            future.set_exception(error)


@final
class DaemonRuntime(Runtime):
    def __init__(self) -> None:
        if (monkey := sys.modules.get("gevent.monkey")) and monkey.is_module_patched("threading"):
            raise RuntimeError("a member needs real threads, which gevent has patched; run it in a process of its own")
        super().__init__()

    def _new_executor(self, name: str) -> ThreadPoolExecutor:
        return DaemonExecutor(name)


@contextmanager
def kept_from_children(lock: Path, address: str) -> Iterator[None]:
    """Make forked children close this lock file and the sockets at this address, so that a restart finds them free."""
    if _inherited:  # gRPC would abort this process, or take the events of the parent's connections
        raise Forked("this process was forked while a member ran, so it cannot start one; use the `spawn` start method")
    locked = lock.stat()
    host, _, port = address.rpartition(":")
    hosts = set[object]()
    with suppress(socket.gaierror):  # binding the port reports this
        hosts.update(found[4][0] for found in socket.getaddrinfo(host.strip("[]"), None))

    def is_ours(descriptor: int) -> bool:
        status = os.fstat(descriptor)
        if not stat.S_ISSOCK(status.st_mode):
            return os.path.samestat(status, locked)
        opened = socket.SocketType(fileno=descriptor)
        try:
            if opened.family not in {socket.AF_INET, socket.AF_INET6} or opened.type != socket.SOCK_STREAM:
                return False
            own_host, own_port, *_ = opened.getsockname()
        finally:
            opened.detach()
        return own_port == int(port) and (own_host.removeprefix("::ffff:") in hosts or bool(hosts & _WILDCARDS))

    _claims.append(is_ours)
    try:
        yield
    finally:
        if is_ours in _claims:
            _claims.remove(is_ours)


def _release_claims() -> None:
    """Replace the descriptors with /dev/null. Their numbers stay taken, because their owners may still close them."""
    if not _claims:
        return
    timeout = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)  # or looking at a socket would make it non-blocking, for the parent too
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # the descriptor of the listing itself is closed by now
            if any(is_ours(descriptor) for is_ours in _claims):
                os.dup2(null, descriptor, inheritable=False)
    os.close(null)
    socket.setdefaulttimeout(timeout)
    _inherited.extend(_claims)
    _claims.clear()


os.register_at_fork(after_in_child=process_id.cache_clear)
os.register_at_fork(after_in_child=_release_claims)
