"""Administrative audit events. They always go to the member's log, and also to the audit stream if it is on."""

import asyncio
import json
import logging
import os
import pwd
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote

import structlog

from kvstore.audit_log.outcomes import outcome_of
from kvstore.audit_log.stream import AuditStream, timestamp
from kvstore.common.fsync import replace_durably
from kvstore.errors import REQUEST_CANCELED, Code, KvError
from kvstore.settings.config import ServerConfig

log = structlog.wrap_logger(logging.getLogger("kvstore.audit"))  # never stdout, even if structlog is not configured

OFFLINE_FILE: Final = "audit-event.json"  # in the data directory: what an offline command has done to it
OPEN_FILE: Final = "audit-open"  # a marker in the data directory, with the time of the start; a clean stop deletes it

# A context variable rather than a global, because one process may run several members.
STREAM: Final[ContextVar[AuditStream | None]] = ContextVar("audit stream", default=None)


def record(action: str, *, outcome: str = "ok", **fields: Any) -> None:
    """Log an administrative event. The usual fields are `user`, `address` and `request`, a dict of the details.

    Leave out `user` if the member acts by itself. No field may hold a value, a password or a token.
    """
    event = {"action": action, **fields, "outcome": outcome}
    log.info("audit", **event)
    if (stream := STREAM.get()) is not None:
        stream.add([stream.line(timestamp(), {"kind": "admin", **event})])


@contextmanager
def recording(action: str, **fields: Any) -> Iterator[None]:
    """Call `record` with the outcome of the `with` block."""
    try:
        yield
    except BaseException as error:
        record(action, **fields, **outcome_of(_as_kv_error(error), "admin"))
        raise
    record(action, **fields)


def _as_kv_error(error: BaseException) -> KvError:
    if isinstance(error, KvError):
        return error
    if isinstance(error, Exception):
        return KvError(Code.ABORTED, type(error).__name__)
    return REQUEST_CANCELED


def address_of(peer: str) -> str:
    """Convert gRPC's notation of an address, such as "ipv4:10.0.0.1:2379", to HOST:PORT."""
    address = unquote(peer).removeprefix("ipv4:").removeprefix("ipv6:")
    if not peer.startswith("ipv6:"):
        return address
    host, _, port = address.rpartition(":")
    return f"[{host.strip('[]')}]:{port}"


def operator() -> dict[str, str]:
    """Return the fields that say who runs this process, for a change that is made without a request."""
    name = str(os.getuid())
    with suppress(KeyError):  # a container's user often has no name
        name = pwd.getpwuid(os.getuid()).pw_name
    sudo = {"sudo_user": os.environ["SUDO_USER"]} if "SUDO_USER" in os.environ else {}
    return {"os_user": name, **sudo, "host": socket.gethostname()}


def record_offline(data_dir: Path, action: str, request: dict[str, Any]) -> None:
    """Leave an event in a data directory. A command has no log of its own, so the member logs it when it starts."""
    event = {"action": action, **operator(), "done_at": timestamp(), "request": request}
    (data_dir / OFFLINE_FILE).write_text(json.dumps(event))


def report_gap(data_dir: Path) -> None:
    """Record that the previous run may have lost its last events, if it did not close its stream. Raises OSError.

    This also writes the marker of the current run. Call it before serving, and only while holding the lock of the data
    directory: without the lock, the marker could belong to a process that is still running.
    """
    stream = STREAM.get()
    marker = data_dir / OPEN_FILE
    if stream is None or stream.marker is not None:  # the stream is off, or this run has its marker already
        return
    with suppress(FileNotFoundError):
        record("AuditGap", outcome="unknown", request={"previous_start": marker.read_text()})
        log.warning("the member did not stop cleanly, so the audit stream may lack the last events before this start")
    replace_durably(marker, timestamp())
    stream.marker = marker


@asynccontextmanager
async def audit_stream(config: ServerConfig) -> AsyncIterator[None]:
    """Keep the audit stream open, if it is on, for the tasks that are started inside. Raises OSError."""
    stream = None if config.audit is None else AuditStream(config.audit, config.name)
    STREAM.set(stream)
    if stream is not None:
        record("AuditStart", **operator())

    # Log the event that `record_offline` may have left.
    offline = config.data_dir / OFFLINE_FILE
    with suppress(OSError, ValueError):  # opening the data directory reports why it cannot be used
        record(**json.loads(offline.read_text()))
        offline.unlink()

    try:
        yield
    finally:
        if stream is not None:
            record("AuditStop")
            await asyncio.to_thread(stream.close)
