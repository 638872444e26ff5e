"""Handling of SIGTERM and SIGINT in a process that runs tasks."""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)


def on_stop_signals(handler: Callable[[], object]) -> None:
    """Call `handler` on SIGTERM and SIGINT, in this process only.

    A process that a task forks gets the default handlers back, because `multiprocessing` stops its processes with
    SIGTERM.
    """
    worker_pid = os.getpid()
    forking = threading.local()

    # Block the signals during a fork, because Python would discard one that arrives right after it.
    def block() -> None:
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    def reset() -> None:
        if os.getppid() == worker_pid:  # later descendants keep the handlers that their own parent has set
            signal.set_wakeup_fd(-1)  # the child's signals must not wake the parent's event loop
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.signal(signal.SIGINT, signal.default_int_handler)
        unblock()

    for number in STOP_SIGNALS:
        signal.signal(number, lambda *_: handler())
    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=reset)


@contextmanager
def restoring_stop_signals() -> Iterator[None]:
    """Give the program its own handlers back after the block."""
    handlers = {number: signal.getsignal(number) for number in STOP_SIGNALS}
    try:
        yield
    finally:
        if threading.current_thread() is threading.main_thread():
            for number, handler in handlers.items():
                # `getsignal` returns None for a handler that was not installed from Python, and so cannot be restored.
                signal.signal(number, signal.SIG_DFL if handler is None else handler)
