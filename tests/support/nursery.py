"""A fork server that starts `kvstore`, `kvstore worker`, `kvstore restore` and `kvctl` without import time.

The tests start thousands of these processes, and each would spend most of its time on imports. So one process, the
nursery, imports everything and forks on request. Each child has the environment, files, signals and exit code of a
normally started process.

There is one nursery per hash seed, because members with the same seed would hide a dependence on set order. An earlier
build has a nursery of its own.
"""

import atexit
import ctypes
import gc
import importlib
import json
import os
import pkgutil
import resource
import runpy
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NoReturn

SEEDS = 3
SUBREAPER = 36  # PR_SET_CHILD_SUBREAPER: makes the test process adopt the forked processes
CLONE_NEWNET = 0x40000000
POLL_SECONDS = 0.005
# Prefixes of the variables that are read only when the interpreter starts.
OF_THE_START = ("PYTHON", "LD_", "LC_", "LANG", "MALLOC_", "GRPC_")

ROOT = Path(__file__).parents[2]
OF_A_MEMBER = (
    *("bcrypt", "uvloop", "uvicorn", "starlette.applications", "prometheus_client"),
    *("kvstore.auth.jwt", "kvstore.cli.serve"),
    *(
        "kvstore.operations.gateway.app",
        "kvstore.operations.gateway.ports",
        "kvstore.member.app",
        "kvstore.rpc.client.channel",
    ),
    *(
        "kvstore.rpc.server.http1",
        "kvstore.rpc.server.native",
        "kvstore.operations.admin_socket",
        "kvstore.operations.loop_lag",
    ),
    *("kvstore.member.server", "kvstore.store.services"),
)

_nurseries: dict[tuple[int, str, str], subprocess.Popen[bytes]] = {}


class Born:
    """A process forked by the nursery, with the subset of subprocess.Popen's interface that the tests use."""

    def __init__(self, pid: int, args: list[str]) -> None:
        self.pid = pid
        self.args = args
        self.returncode: int | None = None

    def poll(self) -> int | None:
        if self.returncode is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        deadline = None if timeout is None else time.monotonic() + timeout
        while self.poll() is None:
            if deadline is not None and time.monotonic() > deadline:
                raise subprocess.TimeoutExpired(self.args, timeout or 0)
            time.sleep(POLL_SECONDS)
        assert self.returncode is not None
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def can_bear(environment: dict[str, str]) -> bool:
    """Return whether the nursery can fork a process with this environment.

    The variables that are read at interpreter start must equal this process's.
    """

    def early(variables: Any) -> dict[str, str]:
        return {name: value for name, value in variables.items() if name.startswith(OF_THE_START)}

    return early(environment) == early(os.environ)


def bear(
    tool: str,
    arguments: list[str],
    environment: dict[str, str],
    out: Path,
    error: Path,
    stdin: str = os.devnull,
    seed: int = 0,
    network: str = "",
    build: str = "",
    data_bytes: int = 0,
) -> Born:
    """Fork one of the tools from the nursery, in a new session.

    Its stdout and stderr are appended to the files `out` and `error`. `network` is the file of a network namespace for
    it to enter, `build` the folder of an earlier build for it to run, and `data_bytes` a limit on its memory.
    """
    for file in (out, error):
        file.touch()  # so that the caller can read the file before the child has opened it
    order = {"tool": tool, "arguments": arguments, "environment": environment, "cwd": build or str(Path.cwd())}
    order |= {"network": network, "data_bytes": data_bytes}
    order["files"] = [stdin, str(out), str(error)]
    nursery = _nursery(0 if build else seed % SEEDS, tool, build)
    assert nursery.stdin is not None
    assert nursery.stdout is not None
    nursery.stdin.write(json.dumps(order).encode() + b"\n")
    nursery.stdin.flush()
    return Born(int(nursery.stdout.readline()), [*tool.split(), *arguments])


def run(
    tool: str, arguments: list[str], environment: dict[str, str], stdin: bytes = b"", timeout: float = 30
) -> subprocess.CompletedProcess[bytes]:
    """Run a tool to completion and capture its output, like subprocess.run."""
    with tempfile.TemporaryDirectory() as folder:
        given, out, error = (Path(folder, name) for name in ("in", "out", "error"))
        given.write_bytes(stdin)
        process = bear(tool, arguments, environment, out, error, str(given))
        try:
            code = process.wait(timeout)
        finally:
            process.kill()
        return subprocess.CompletedProcess([tool, *arguments], code, out.read_bytes(), error.read_bytes())


def _nursery(seed: int, tool: str, build: str) -> subprocess.Popen[bytes]:
    if (seed, tool, build) not in _nurseries:
        ctypes.CDLL(None).prctl(SUBREAPER, 1, 0, 0, 0)
        _nurseries[seed, tool, build] = subprocess.Popen(
            [sys.executable, "-P", __file__, tool, build],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={name: value for name, value in os.environ.items() if name != "COLUMNS"}
            | {"PYTHONHASHSEED": str(seed + 1)},
        )
    return _nurseries[seed, tool, build]


@atexit.register
def _close_nurseries() -> None:
    for nursery in _nurseries.values():
        with nursery:  # closes the pipes, and waits for the exit
            nursery.kill()


# Code that runs in the nursery process


def _serve() -> dict[str, Any]:
    """Fork a child for each request on stdin. This function returns only in a child, with that child's request."""
    for line in sys.stdin.buffer:
        order: dict[str, Any] = json.loads(line)
        told, tell = os.pipe()
        between = os.fork()
        if not between:
            child = os.fork()
            if not child:
                os.close(told)
                os.close(tell)
                return order
            os.write(tell, b"%d\n" % child)
            os._exit(0)
        os.close(tell)
        os.waitpid(between, 0)  # once the intermediate process has exited, the test process adopts the child
        sys.stdout.buffer.write(os.read(told, 20))
        sys.stdout.buffer.flush()
        os.close(told)
    os._exit(0)


def _become(order: dict[str, Any]) -> NoReturn:
    os.setsid()
    if order["network"]:
        enter_network(order["network"])
    if order["data_bytes"]:
        resource.setrlimit(resource.RLIMIT_DATA, (order["data_bytes"],) * 2)
    os.chdir(order["cwd"])
    os.environ.clear()
    os.environ.update(order["environment"])
    for number, name in enumerate(order["files"]):
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT if number else os.O_RDONLY
        file = os.open(name, flags, 0o644)
        os.dup2(file, number)
        os.close(file)
    sys.argv = [*order["tool"].split(), *order["arguments"]]
    if order["tool"] == "kvctl":
        from kvstore.kvctl.main import main

        main()
    else:
        runpy.run_module("kvstore", run_name="__main__")
    sys.exit(0)


def enter_network(namespace: str | Path) -> None:
    """Move this thread, and any processes that it starts later, into a network namespace."""
    libc = ctypes.CDLL(None, use_errno=True)
    with open(namespace) as file:
        if libc.setns(file.fileno(), CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"setns {namespace}")


def import_member(build: Path) -> None:
    """Import what a member needs. An earlier build lacks some of these modules, and must not get them from this one."""
    for name in OF_A_MEMBER:
        path = build / name.replace(".", "/")
        if not name.startswith("kvstore.") or path.is_dir() or path.with_suffix(".py").exists():
            importlib.import_module(name)
    "a.b".encode("idna")  # preloads the codec that a socket imports when it first gets an address


def import_all(tool: str) -> None:
    from kvstore.cli.process import load_structlog

    load_structlog()
    if tool.startswith("kvstore"):
        from kvstore.cli.main import GRPC_ENVIRONMENT

        os.environ.update(GRPC_ENVIRONMENT | os.environ)
    if tool == "kvstore":
        import_member(ROOT)
        return
    importlib.import_module("typer._adapters")
    importlib.import_module("typer._click.decorators")
    import pydantic

    pydantic.TypeAdapter(int)  # done before forking: the first TypeAdapter scans all packages for plugins
    if tool == "kvstore restore":
        import kvstore.cli.commands
        import kvstore.cli.progress
        import kvstore.operations.recovery.restore

        return
    import tenacity  # noqa: F401

    import kvstore.client.client
    import kvstore.rpc.client.channel

    if tool == "kvstore worker":
        import kvstore.cli.commands
        import kvstore.tasks
    else:
        import kvstore.kvctl

        for module in pkgutil.walk_packages(kvstore.kvctl.__path__, "kvstore.kvctl."):
            importlib.import_module(module.name)


if __name__ == "__main__":
    _, tool, build = sys.argv
    sys.path.insert(0, build or str(ROOT))
    if build:
        # The program sets these before it imports gRPC.
        os.environ.update({"GRPC_VERBOSITY": "NONE", "GRPC_ENABLE_FORK_SUPPORT": "0"} | os.environ)
        import_member(Path(build))
    else:
        import_all(tool)
    gc.collect()
    gc.freeze()
    _become(_serve())
