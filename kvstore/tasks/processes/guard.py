"""The program that starts a child process, and later kills it together with everything that it started.

    worker -> guard -> child -> the processes that tasks start

The guard runs none of the user's code, so it can act while the child hangs or holds the GIL. It kills the child when
the worker sends KILL_SIGNAL or dies. It forks before kvstore is imported, which keeps it small and free of threads.

On Linux, it also kills the descendants that have started their own session.
"""

import ctypes
import os
import signal
import sys
from contextlib import suppress
from typing import Final, NoReturn

KILL_SIGNAL: Final = signal.SIGUSR1
TIME_LIMIT_SIGNAL: Final = signal.SIGURG  # the guard passes it on to the child
POLL_SECONDS: Final = 0.2  # how often the guard checks that the worker is alive
SIGNALLED: Final = 128  # as in a shell, the exit code after a signal is this plus the signal's number
_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36


def main(worker: int, socket: int) -> None:
    """Fork into the guard and the child. `worker` is the worker's pid, and `socket` a descriptor connected to it."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)  # the guard adopts orphans, even those that start a session of their own
    # Ignore these signals. systemd sends them to every process, but only the worker may stop a child.
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_BLOCK, [KILL_SIGNAL])  # until the guard has a handler for it
    if child := os.fork():
        _guard(worker, child)  # never returns

    signal.pthread_sigmask(signal.SIG_UNBLOCK, [KILL_SIGNAL])
    os.setpgid(0, 0)  # the child leads a new process group, which the guard can kill as a whole
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)  # the child dies with the guard

    from kvstore.tasks.processes.child_main import serve  # only after the fork

    serve(socket, TIME_LIMIT_SIGNAL)


def _guard(worker: int, child: int) -> NoReturn:
    def kill_if_due(number: int, _: object) -> None:
        if number == KILL_SIGNAL or os.getppid() != worker:
            with suppress(OSError):
                os.kill(child, signal.SIGKILL)

    def pass_on(number: int, _: object) -> None:
        with suppress(OSError):
            os.kill(child, number)

    signal.signal(TIME_LIMIT_SIGNAL, pass_on)
    signal.signal(KILL_SIGNAL, kill_if_due)
    signal.signal(signal.SIGALRM, kill_if_due)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [KILL_SIGNAL])
    signal.setitimer(signal.ITIMER_REAL, POLL_SECONDS, POLL_SECONDS)

    exited_pid = status = 0
    while exited_pid != child:
        exited_pid, status = os.wait()  # also reaps adopted orphans
    signal.pthread_sigmask(signal.SIG_BLOCK, [KILL_SIGNAL, TIME_LIMIT_SIGNAL, signal.SIGALRM])
    with suppress(OSError):
        os.killpg(child, signal.SIGKILL)
    _kill_orphans()

    code = os.waitstatus_to_exitcode(status)
    os._exit(code if code >= 0 else SIGNALLED - code)  # a negative code is minus the signal's number


def _kill_orphans() -> None:
    while True:
        killed = [orphan for orphan in _children() if _kill(orphan)]
        if not killed:
            return
        for orphan in killed:
            os.waitpid(orphan, 0)  # the guard then adopts this orphan's children, and kills them in the next round


def _kill(process: int) -> bool:
    try:
        os.kill(process, signal.SIGKILL)
    except OSError:  # the process runs as another user
        return False
    return True


def _children() -> list[int]:
    if sys.platform != "linux":
        return []

    children = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as file:
            # The file reads "PID (COMMAND) STATE PARENT ...", and the command may contain any character.
            _, _, after_command = file.read().rpartition(b")")
            parent = int(after_command.split()[1])
            if parent == os.getpid():
                children.append(int(name))
    return children


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, ctypes.c_ulong(value), 0, 0, 0)


if __name__ == "__main__":
    _script, worker_pid, descriptor, *import_path = sys.argv
    sys.path[:] = import_path
    main(int(worker_pid), int(descriptor))
