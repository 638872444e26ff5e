"""`--reload`: restart a worker's process when the source code changes.

The files are polled, because file system events are not reliable in containers or on network mounts.
"""

import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, NoReturn, final

from kvstore.client.logs import Logger

log = Logger(__name__)


POLL_SECONDS: Final = 0.5
# Directories that are not watched, besides hidden ones.
IGNORED: Final = ("__pycache__", "node_modules", "site-packages")
_DIRECTORY: Final = os.getcwd()  # saved at startup, because a task may change the current directory


@final
class Sources:
    """The Python files under the directory in which the worker was started."""

    def __init__(self, arguments: Sequence[str]) -> None:
        """`arguments` are those with which Python starts the worker again."""
        self._arguments = arguments
        self._stamps = _stamps()

    def restart_on_error[T](self, load: Callable[[], T]) -> T:
        """Return the result of `load`. If it raises, print the error and restart after the next change."""
        try:
            return load()
        except Exception:
            traceback.print_exc()
        log.error("cannot load the app; waiting for a change")
        self._wait_for_change()
        self.restart()

    def restart(self) -> NoReturn:
        """Replace this process with a new run of the same command."""
        sys.stdout.flush()
        os.chdir(_DIRECTORY)
        os.execv(sys.executable, [sys.executable, *self._arguments])

    def on_change(self, callback: Callable[[], object]) -> None:
        """Call `callback` once, in another thread, when a file has changed."""

        def watch() -> None:
            self._wait_for_change()
            callback()

        threading.Thread(target=watch, name="reload", daemon=True).start()

    def _wait_for_change(self) -> None:
        while not (changed := _stamps() ^ self._stamps):  # the files that were added, removed or modified
            time.sleep(POLL_SECONDS)
        path, _mtime = min(changed)  # one changed file is enough for the log
        log.info("source code changed; restarting", file=path)


def _stamps() -> set[tuple[str, int]]:
    """Return the path and the modification time of each Python file."""
    stamps = set()
    for directory, subdirectories, files in os.walk(_DIRECTORY):
        subdirectories[:] = [name for name in subdirectories if not name.startswith(".") and name not in IGNORED]
        for path in [os.path.join(directory, name) for name in files if name.endswith(".py")]:
            with suppress(OSError):  # an editor is replacing the file
                stamps.add((path, os.stat(path).st_mtime_ns))
    return stamps
