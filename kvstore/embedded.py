"""A member inside of a program's own process, for tools and tests that should need no server.

    with Member("./data") as member:
        client = SyncClient(member.address)

It runs in a thread and listens on a port, so that `kvctl` and any client of etcd can use it. It is a member like any
other: what it has acknowledged is on the disk. It stops with the program.
"""

import asyncio
import errno
import functools
import os
import shutil
import socket
import tempfile
import threading
from pathlib import Path
from types import TracebackType
from typing import Final, NoReturn, Self, final

from kvstore.common.event_loop import loop_factory
from kvstore.member import app, logs
from kvstore.settings.config import ServerConfig, resolve

HOST: Final = "127.0.0.1"
PEER_URL: Final = "http://127.0.0.1:2380"  # nobody calls a member that is alone, but its id is made from this
PORT_TRIES: Final = 5


class MemberFailed(SystemExit):
    """The member cannot go on. As a SystemExit it ends the member's event loop before that can answer anybody."""


@final
class Member:
    """Use it in a `with` block, or call `start` and `stop`.

    data_dir: where its data stay for the next time; None: in a temporary folder, which `stop` removes.
    port: where it listens for clients, on 127.0.0.1; 0: on a free port.
    settings: those of `kvstore serve`, with _ for -, such as `auto_compaction_retention="1h"`. Variables are not read.
    """

    def __init__(self, data_dir: str | Path | None = None, port: int = 0, **settings: str) -> None:
        self.address = ""  # "127.0.0.1:PORT", once it has started
        self.error: BaseException | None = None  # why it has ended, if nobody has stopped it
        self._data_dir = data_dir
        self._port = port
        self._settings = {name.replace("_", "-"): value for name, value in settings.items()}
        self._thread: threading.Thread | None = None
        self._process = 0

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.stop()

    def start(self) -> None:
        """Return when it serves clients. Raises SettingsError, OSError, or what else keeps it from that."""
        assert self._thread is None, "it runs already"
        logs.leave_to_program()
        for tries in reversed(range(1 if self._port else PORT_TRIES)):
            self.address = f"{HOST}:{self._port or _free_port()}"
            self._start()
            if self.error is None:
                break
            self.stop()
            if not tries or not _is_taken(self.error):
                raise self.error
        _stop_at_exit()
        _running.add(self)

    def _start(self) -> None:
        """Return when it serves clients or has ended."""
        self.error = None
        self._process = os.getpid()
        self._runner = asyncio.Runner(loop_factory=loop_factory())
        self._stopping = asyncio.Event()
        self._changed = threading.Event()  # it serves clients, or has ended
        self._thread = threading.Thread(target=self._run, name="kvstore member", daemon=True)
        self._thread.start()
        self._changed.wait()

    def stop(self) -> None:
        """Return when it has stopped, with everything on the disk. Does nothing if it does not run."""
        if self._thread is None or self._process != os.getpid():
            return
        if self._thread.is_alive():
            self._runner.get_loop().call_soon_threadsafe(self._stopping.set)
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
            "listen-peer-urls": f"http://{HOST}:0",
            "initial-advertise-peer-urls": PEER_URL,
            "initial-cluster": f"{name}={PEER_URL}",
        }
        return resolve(self._settings, {}, defaults)

    def _run(self) -> None:
        temporary = tempfile.mkdtemp(prefix="kvstore-") if self._data_dir is None else ""
        try:
            config = self._config(self._data_dir or Path(temporary, "data"))
            self._runner.run(app.serve(config, self._stopping, self._changed.set, _fail))
            self._runner.close()
        except BaseException as error:  # whoever has started it is told
            self.error = error
            # The loop is not closed, which would run it again. So nobody need hear of what it leaves undone.
            self._runner.get_loop().set_exception_handler(lambda *_: None)
        finally:
            if temporary:
                shutil.rmtree(temporary, ignore_errors=True)
            self._changed.set()


_running: Final[set[Member]] = set()


@functools.cache
def _stop_at_exit() -> None:
    """Before the interpreter ends its thread pools, which a member needs to stop. `atexit` would be too late."""
    threading._register_atexit(_stop_all)  # type: ignore[attr-defined]


def _stop_all() -> None:
    for member in list(_running):
        member.stop()


def _fail(error: BaseException) -> NoReturn:
    raise MemberFailed(app.explain(error)) from error


def _is_taken(error: BaseException) -> bool:
    """Whether another program listens at the address, which was free a moment ago."""
    return any(isinstance(one, OSError) and one.errno == errno.EADDRINUSE for one in (error, error.__cause__))


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind((HOST, 0))
        port: int = probe.getsockname()[1]
        return port
