"""Blocks SIGHUP while a member starts, because the signal would kill a process that has no handler yet.

The signal stays blocked across fork and exec. A SIGHUP that arrives meanwhile is delivered when `release` is called.
"""

import signal


def hold() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})


def release() -> None:
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})
