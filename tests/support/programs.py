"""Fast `kvctl` and `kvstore` commands for tests that run shell scripts.

The program on the PATH imports almost nothing. It passes its arguments, files and environment to a fork server that has
imported everything. nursery.py does the same for tests that start processes directly.
"""

import atexit
import functools
import gc
import marshal
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path

from tests.support.nursery import import_all
from tests.support.quiet import recorder

# It uses only built-in modules, because importing json, signal and socket would take most of its time.
PROGRAM = """#!{python} -IS
import _signal as signal, _socket as socket, marshal, os, sys
connection = socket.socket(socket.AF_UNIX)
connection.connect({address!r})
files = b"".join(number.to_bytes(4, sys.byteorder) for number in (0, 1, 2))
connection.sendmsg([b"x"], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, files)])
connection.sendall(marshal.dumps([sys.argv[1:], os.getcwd(), dict(os.environ)]))
answers = open(connection.fileno(), "rb", closefd=False)
pid = int(answers.readline())
for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
    signal.signal(number, lambda number, _: os.kill(pid, number))
code = int(answers.readline())
if code < 0:
    signal.signal(-code, signal.SIG_DFL)
    os.kill(os.getpid(), -code)
sys.exit(code)
"""


@contextmanager
def program(tool: str) -> Iterator[Path]:
    """Yield a folder that contains the fast stand-in for `tool`. Put the folder first on the PATH."""
    with tempfile.TemporaryDirectory() as folder:
        address = Path(folder, "socket")
        file = Path(folder, tool)
        file.write_text(PROGRAM.format(python=sys.executable, address=str(address)))
        file.chmod(0o755)
        serving = subprocess.Popen(
            [sys.executable, "-m", "tests.support.programs", address, tool],
            stdout=subprocess.PIPE,
            cwd=Path(__file__).parents[2],
            start_new_session=True,  # detaches from the terminal, so that a password prompt reads stdin
        )
        try:
            assert serving.stdout is not None
            assert serving.stdout.readline() == b"ready\n"
            yield Path(folder)
        finally:
            serving.kill()
            serving.communicate()


def kvctl() -> AbstractContextManager[Path]:
    return program("kvctl")


@functools.cache
def shared_kvctl() -> str:
    """Return the path of a fast `kvctl` that stays available until this process exits."""
    stack = ExitStack()
    atexit.register(stack.close)
    return str(stack.enter_context(kvctl()) / "kvctl")


def _kill_with_caller(connection: socket.socket, child: int) -> None:
    select.select([connection], [], [])  # the caller sends nothing more, so this returns when it is gone
    os.kill(child, signal.SIGKILL)


def _serve(address: str, tool: str) -> None:
    """Fork a process for each connection. This function returns only in a forked process that is to run the tool."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(address)
        listener.listen(64)
        print("ready", flush=True)
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # reap the intermediate processes automatically
        while True:
            connection, _ = listener.accept()
            if not os.fork():
                break
            connection.close()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    _, files, _, _ = socket.recv_fds(connection, 1, 3)
    arguments, folder, environment = marshal.load(connection.makefile("rb"))
    child = os.fork()
    if child:
        connection.sendall(b"%d\n" % child)
        threading.Thread(target=_kill_with_caller, args=(connection, child), daemon=True).start()
        _, status = os.waitpid(child, 0)
        with suppress(BrokenPipeError):  # the caller was killed just as the tool exited
            connection.sendall(b"%d\n" % os.waitstatus_to_exitcode(status))
        os._exit(0)
    connection.close()
    for number, file in enumerate(files):
        os.dup2(file, number)
        os.close(file)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    sys.argv = [tool, *arguments]


if __name__ == "__main__":
    import_all(sys.argv[2])
    if sys.argv[2] == "kvstore":
        import_all("kvstore restore")
        from kvstore.cli.main import main
    else:
        from kvstore.kvctl.main import main

    gc.collect()
    gc.freeze()
    _serve(*sys.argv[1:])
    recorder.install()  # a forked process does not import the sitecustomize of its caller's environment
    main()
