"""`python keeper.py GRACE_SECONDS COMMAND`: runs a job's command, and exits once none of its processes is left.

It stops the command when its own input closes, which also happens if the runner is killed.
"""

import ctypes
import os
import select
import signal
import sys
import time
from contextlib import suppress

import psutil

PR_SET_CHILD_SUBREAPER = 36
POLL_SECONDS = 0.05
CUT_SHORT = 76  # the exit code if the command had to be stopped


def reap(codes: dict[int, int]) -> bool:
    """Collect the exit codes of children, and return whether any child is left."""
    try:
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                return True
            codes[pid] = os.waitstatus_to_exitcode(status)
    except ChildProcessError:
        return False


def main(grace_seconds: float, command: str) -> int:
    # Adopt orphans, since a signal to the group misses the servers that have a session of their own.
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    signals = []
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda number, _: signals.append(number))
    leader = os.posix_spawnp(
        "bash",
        ["bash", "-eo", "pipefail", "-c", command],
        os.environ,
        file_actions=[(os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0)],
        setpgroup=0,
        setsigdef=[signal.SIGPIPE, signal.SIGXFSZ],  # Python ignores these
    )
    codes: dict[int, int] = {}
    while leader not in codes and not signals and not select.select([sys.stdin], [], [], POLL_SECONDS)[0]:
        reap(codes)
    code = codes.get(leader, CUT_SHORT)

    # Ctrl-C comes first, so that the job can remove its containers, namespaces and files.
    with suppress(ProcessLookupError):
        os.killpg(leader, signal.SIGINT)
    deadline = time.monotonic() + grace_seconds
    while reap(codes):
        if time.monotonic() > deadline:
            for process in psutil.Process().children(recursive=True):
                with suppress(psutil.NoSuchProcess):
                    process.kill()
        time.sleep(POLL_SECONDS)
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    sys.exit(main(float(sys.argv[1]), sys.argv[2]))
