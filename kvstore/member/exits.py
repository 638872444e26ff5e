"""How a member's process exits after a fatal error, and what its last log line says.

After a disk error or a failure to apply an entry, the stored state is unknown, so no response may be sent. The process
logs one line and calls os._exit or os.execv, which skip all handlers that could still send something.
"""

import errno
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NoReturn, TypeAlias

import structlog

from kvstore.common import descriptors, hangups
from kvstore.member import logs, umask
from kvstore.store.data.directory import is_log_failure

FAILED: Final = 1
DISK_ERRORS: Final = (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EROFS)

OnFatal: TypeAlias = Callable[[BaseException], NoReturn]  # stops the member at once, as `die` does


class NeedsRepair(Exception):
    """The store is corrupt, and the data directory is marked so that the next start repairs it."""


def die(error: BaseException) -> NoReturn:
    """Log the error and exit before anything else can be sent. For `NeedsRepair`, restart the program instead."""
    log = structlog.get_logger("kvstore")
    if isinstance(error, NeedsRepair):
        log.error("member is restarting to repair its store", reason=explain(error))
        logs.flush()
        # The new program inherits the umask and the blocked signals. Give it the original umask, and block SIGHUP until
        # it has installed its handler.
        umask.restore()
        hangups.hold()
        with suppress(OSError):  # if the restart fails, exit as for any other error
            os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])
    log.critical("member is exiting after a fatal error", reason=explain(error), error=type(error).__name__)
    logs.flush()
    os._exit(FAILED)


def explain(error: BaseException) -> str:
    """Return a one-line description of the error, with advice for the operator.

    Errors about corruption already contain their advice.
    """
    message = " ".join(str(error).split()) or repr(error)
    notes = getattr(error, "__notes__", ())
    text = "; ".join([message, *notes])

    if os.strerror(errno.EMFILE) in text:  # RocksDB and the log report the cause as text only
        return (
            f"out of file descriptors, but the disk and the data are intact: raise the limit of {descriptors.limit()} "
            f"open files (ulimit -n, LimitNOFILE), then start this member again. The error was: {text}"
        )
    is_disk_error = isinstance(error, OSError) and error.errno in DISK_ERRORS
    if is_log_failure(error) or is_disk_error:
        return f"the disk failed: {text}; free space or replace it, then start this member again"
    return text
