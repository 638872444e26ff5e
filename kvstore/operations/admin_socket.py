"""The admin socket, for inspecting a running member and setting failpoints. It is off without --admin-socket.

Each line is a JSON request, and the response is one line: {"ok": true, ...} or {"ok": false, "error": "..."}.

    {"do": "failpoints"}                                       all failpoints, their actions, how often each was passed
    {"do": "set", "name": "walBeforeSync", "actions": "error"}
    {"do": "clear", "name": "walBeforeSync"}                   without a name: clears all of them
    {"do": "status"}                                           raft state, revisions, queues, clocks
    {"do": "lag"}                                              the longest stall and CPU time of an event loop turn
    {"do": "tasks"}                                            what each asyncio task is waiting for

Anyone who can open the socket can crash the process, so it is a Unix socket that only its owner can open (mode 0600).

    echo '{"do": "status"}' | nc -UN data/admin.sock
"""

import asyncio
import json
import socket
import stat
import time
from collections.abc import Callable
from dataclasses import asdict, fields, is_dataclass
from enum import Enum
from pathlib import Path
from typing import Any, Final, final

import structlog

from kvstore.common.failpoints import FailpointError, arm, disarm, listing
from kvstore.operations.loop_lag import LoopLag
from kvstore.store.replica import Replica

log = structlog.get_logger(__name__)

LINE_BYTES_MAX: Final = 64 * 1024
CONNECTIONS_MAX: Final = 8
ID_FIELDS: Final = ("node_id", "vote", "leader_id")

Request = dict[str, Any]
Command = Callable[[Request], dict[str, Any]]


class AdminError(Exception):
    """A request that cannot be carried out. The message is sent as the response."""


@final
class AdminSocket:
    """Serves the admin socket. Create it on the event loop and call `start`; call `close` at shutdown."""

    def __init__(self, path: Path, replica: Replica, lag: LoopLag) -> None:
        self._path = path
        self._member = replica
        self._listener: asyncio.Server | None = None
        self._connections: set[asyncio.StreamWriter] = set()
        self._commands: dict[str, Command] = {
            "failpoints": lambda _: {"failpoints": [asdict(point) for point in listing()]},
            "set": self._set,
            "clear": self._clear,
            "status": self._status,
            "lag": lambda _: lag.take(),
            "tasks": lambda _: {"tasks": sorted(map(_task_line, asyncio.all_tasks()))},
        }

    async def start(self) -> None:
        """Raises OSError when the path cannot be used."""
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        _remove_stale(self._path)
        self._listener = await asyncio.start_unix_server(self._serve, self._path, limit=LINE_BYTES_MAX)
        self._path.chmod(0o600)  # until this call, the process's umask keeps other users out
        log.info("the admin socket is open", path=str(self._path))

    async def close(self) -> None:
        if self._listener is None:
            return
        self._listener.close()
        for writer in list(self._connections):
            writer.close()
        self._path.unlink(missing_ok=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._connections) >= CONNECTIONS_MAX:
            writer.close()
            return
        self._connections.add(writer)
        try:
            while line := await reader.readline():
                writer.write(json.dumps(self._answer(line)).encode() + b"\n")
                await writer.drain()
        except (ConnectionError, ValueError) as error:  # ValueError: a line over the limit
            log.info("admin connection closed unexpectedly", reason=str(error))
        finally:
            self._connections.discard(writer)
            writer.close()

    def _answer(self, line: bytes) -> dict[str, Any]:
        try:
            request = json.loads(line)
            command = self._command_of(request)
            return {"ok": True, **command(request)}
        except (AdminError, FailpointError) as error:
            return {"ok": False, "error": str(error)}
        except ValueError as error:
            return {"ok": False, "error": f"not JSON: {error}"}

    def _command_of(self, request: object) -> Command:
        if isinstance(request, dict):
            name = str(request.get("do"))
            if name in self._commands:
                return self._commands[name]
        raise AdminError(f'{{"do": ...}} is required, with one of {", ".join(self._commands)}')

    # Commands

    def _set(self, request: Request) -> dict[str, Any]:
        name = _string_field(request, "name")
        actions = _string_field(request, "actions")
        arm(name, actions)
        log.info("failpoint armed", name=name, actions=actions)
        return {}

    def _clear(self, request: Request) -> dict[str, Any]:
        armed = [failpoint.name for failpoint in listing() if failpoint.actions]
        names = [_string_field(request, "name")] if "name" in request else armed
        for name in names:
            disarm(name)
            log.info("failpoint cleared", name=name)
        return {"cleared": names}

    def _status(self, _: Request) -> dict[str, Any]:
        member = self._member
        return {
            "member": f"{member.member_id:x}",
            "cluster": f"{member.cluster_id:x}",
            "raft": _to_json(member.status()),
            "revision": member.store.current_revision,
            "compact_revision": member.store.compact_revision,
            "connected": [f"{peer:x}" for peer in sorted(member.transport.connected())],
            "waiting_requests": member.waiting_requests,
            "clock": {"wall_ns": time.time_ns(), "monotonic_ns": time.monotonic_ns()},
        }


def _to_json(value: object) -> Any:
    """Convert a value to JSON types, with ids in hexadecimal as in the log."""
    if is_dataclass(value):
        plain = {field.name: _to_json(getattr(value, field.name)) for field in fields(value)}
        return {name: f"{item:x}" if name in ID_FIELDS else item for name, item in plain.items()}
    if isinstance(value, dict):  # the dicts in Raft's status are keyed by member id
        return {f"{key:x}": _to_json(item) for key, item in value.items()}
    if isinstance(value, Enum):
        return value.name.lower()
    return value if isinstance(value, int | float | str | None) else repr(value)


def _string_field(request: Request, name: str) -> str:
    value = request.get(name)
    if not isinstance(value, str):
        raise AdminError(f"{name!r} must be a string")
    return value


def _task_line(task: asyncio.Task[Any]) -> str:
    """Return the name of a task's coroutine and the line at which it waits."""
    frames = task.get_stack(limit=1)
    coroutine = task.get_coro()
    name = getattr(coroutine, "__qualname__", repr(coroutine))
    where = f" at {Path(frames[0].f_code.co_filename).name}:{frames[0].f_lineno}" if frames else ""
    return f"{name}{where}"


def _remove_stale(path: Path) -> None:
    """Remove the socket of a process that was killed. Raises FileExistsError if another process listens on it."""
    try:
        mode = path.lstat().st_mode
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(mode):
        raise FileExistsError(f"--admin-socket: {path} exists and is not a socket")
    with socket.socket(socket.AF_UNIX) as probe:
        try:
            probe.connect(str(path))  # succeeds only if a process listens
        except ConnectionRefusedError:
            path.unlink()
            return
    raise FileExistsError(f"--admin-socket: another process listens on {path}")
