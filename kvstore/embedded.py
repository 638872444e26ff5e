"""Runs a single-member store inside the calling process, for tools and tests that should not need a server.

    with Member("./data") as member:
        client = SyncClient(member.address)

The member runs in a thread and listens on a port, so `kvctl` and any etcd client can use it. As on any other member,
acknowledged writes are on disk. It stops when the program exits.
"""

import asyncio
import errno
import functools
import os
import shutil
import socket
import tempfile
import threading
from dataclasses import replace
from pathlib import Path
from typing import Final, NoReturn, Self, final

import structlog

from kvstore.common.event_loop import loop_factory
from kvstore.member import app, exits, logs
from kvstore.settings.config import ServerConfig, resolve
from kvstore.settings.exposure import check_closed

HOST: Final = "127.0.0.1"
PEER_URL: Final = "http://127.0.0.1:2380"  # never dialed, but the member id is derived from this URL
UNUSED_PEER_LISTENER: Final = f"http://{HOST}:0"  # any free port, which no other member knows
PORT_TRIES: Final = 5


class MemberFailed(SystemExit):
    """The member hit a fatal error.

    This subclasses `SystemExit`, so that the member's event loop stops before it can send another response.
    """


@final
class Member:
    """An embedded member. Use it in a `with` block, or call `start` and `stop`.

    data_dir: the data directory. With None, a temporary directory is used, which `stop` removes.
    port: the client port on 127.0.0.1, or 0 for any free port.
    settings: the settings of `kvstore serve` as strings, with underscores for hyphens, such as
        `auto_compaction_retention="1h"`. Environment variables are not read.

    The member's time includes the time for which the machine has slept, but does not jump with the wall clock. With
    `single_clock="true"` it follows that clock forward, also a mocked one, and never goes back. With "false" it follows
    neither. Every start reads the wall clock, so start the member before you mock that.

    It logs to the loggers `kvstore` and `raft`. If the program has configured structlog, `kvstore` follows that.
    """

    def __init__(self, data_dir: str | Path | None = None, port: int = 0, **settings: str) -> None:
        self.address = ""  # "127.0.0.1:PORT", set by `start`
        self.error: BaseException | None = None  # the error that stopped the member, if any
        self._data_dir = data_dir
        self._port = port
        self._settings = {name.replace("_", "-"): value for name, value in settings.items()}
        self._thread: threading.Thread | None = None
        self._process = 0  # the id of the process that has started the member; a forked child must not stop it

        # Each start creates these anew.
        self._loop: asyncio.AbstractEventLoop
        self._stopping: asyncio.Event
        self._ready_or_exited: threading.Event

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> None:
        """Start the member and wait until it serves clients. Raises the startup error, such as `OSError`."""
        assert self._thread is None, "the member is already running"
        logs.leave_to_program()
        attempts = 1 if self._port else PORT_TRIES
        for attempts_left in reversed(range(attempts)):
            self.address = f"{HOST}:{self._port or _free_port()}"
            self._start()
            if self.error is None:
                break
            self.stop()
            if not attempts_left or not _is_port_taken(self.error):
                raise self.error
        _stop_at_exit()
        _running.add(self)

    def _start(self) -> None:
        """Start the thread and wait until the member is ready or has exited."""
        self.error = None
        self._process = os.getpid()
        new_loop = loop_factory() or asyncio.new_event_loop
        self._loop = new_loop()
        self._stopping = asyncio.Event()
        self._ready_or_exited = threading.Event()
        self._thread = threading.Thread(target=self._run, name="kvstore member", daemon=True)
        try:
            self._thread.start()
            self._ready_or_exited.wait()
        except BaseException:  # such as Ctrl-C
            self.stop()
            raise

    def stop(self) -> None:
        """Stop the member and wait until its data is on disk. Does nothing if it is not running."""
        if self._thread is None or self._process != os.getpid():
            return
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._stopping.set)
            self._thread.join()
        self._thread = None
        _running.discard(self)

    def _config(self, data_dir: str | Path) -> ServerConfig:
        name = self._settings.get("name", "embedded")
        defaults = {
            "name": name,
            "data-dir": str(data_dir),
            "listen-client-urls": f"http://{self.address}",
            "advertise-client-urls": f"http://{self.address}",
            "listen-peer-urls": UNUSED_PEER_LISTENER,
            "initial-advertise-peer-urls": PEER_URL,
            "initial-cluster": f"{name}={PEER_URL}",
        }
        no_environment: dict[str, str] = {}
        config = resolve(self._settings, no_environment, defaults)
        check_closed(config)
        is_alone = config.listen_peer_urls == (UNUSED_PEER_LISTENER,)  # with peers, no single machine may move the time
        return replace(config, counts_sleep=is_alone and "single-clock" not in self._settings)

    def _run(self) -> None:
        temporary = tempfile.mkdtemp(prefix="kvstore-") if self._data_dir is None else ""
        try:
            config = self._config(self._data_dir or Path(temporary, "data"))
            runner = asyncio.Runner(loop_factory=lambda: self._loop)
            runner.run(app.serve(config, self._stopping, self._ready_or_exited.set, _fail))
            runner.close()
        except BaseException as error:  # the caller's thread reads it from `self.error`
            self.error = error
            # Closing the event loop would run the failed member's code again. So leave the loop open, and silence the
            # warnings about its pending tasks.
            self._loop.set_exception_handler(lambda *_: None)
            if self._ready_or_exited.is_set():  # otherwise `start` raises the error
                structlog.get_logger("kvstore").critical("embedded member has failed", reason=exits.explain(error))
        finally:
            if temporary:
                shutil.rmtree(temporary, ignore_errors=True)
            self._ready_or_exited.set()


_running: Final[set[Member]] = set()


@functools.cache
def _stop_at_exit() -> None:
    """Register a hook that stops all members at exit. The cache makes this happen only once.

    An `atexit` hook would run too late, after Python has shut down the thread pools that the members need.
    """
    threading._register_atexit(_stop_all)  # type: ignore[attr-defined]


def _stop_all() -> None:
    for member in list(_running):
        member.stop()


def _fail(error: BaseException) -> NoReturn:
    raise MemberFailed(exits.explain(error)) from error


def _is_port_taken(error: BaseException) -> bool:
    """Return whether the error means that another program took the port after `_free_port` found it."""
    return any(isinstance(cause, OSError) and cause.errno == errno.EADDRINUSE for cause in (error, error.__cause__))


def _free_port() -> int:
    """Return a port in the state TIME_WAIT, which the member can bind, but Linux does not choose for another socket."""
    with socket.create_server((HOST, 0)) as listener, socket.create_connection(listener.getsockname()):
        accepted, _ = listener.accept()
        accepted.close()
        return int(listener.getsockname()[1])
