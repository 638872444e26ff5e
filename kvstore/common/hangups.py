"""Delays SIGHUP while a member starts, because it would kill a process that has no handler yet.

A blocked signal stays blocked across fork and exec, and one that arrives meanwhile is delivered on `release`.
"""

import signal


def hold() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})


def release() -> None:
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})
