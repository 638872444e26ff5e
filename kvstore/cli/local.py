"""`kvstore local`: a cluster of separate processes on this machine.

Each member is a `kvstore serve` process on two ports of 127.0.0.1. This process starts the members, shows their state
and stops them. It does not restart a member that exits, but prints the end of its log.

On a terminal the state is a live table. Otherwise a line is printed for each change.
"""

import asyncio
import contextlib
import ctypes
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeAlias

import grpc
from rich.console import Console
from rich.filesize import decimal
from rich.live import Live
from rich.table import Table

from kvstore.common import hangups
from kvstore.member.logs import FIRST_KEYS
from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from kvstore.rpc import make_channel

if TYPE_CHECKING:
    from kvstore.pb.rpc_pb2_grpc import MaintenanceAsyncStub

HOST: Final = "127.0.0.1"
POLL_SECONDS: Final = 0.5
START_SECONDS: Final = 120.0  # a busy machine can take a minute to start three members
STOP_SECONDS: Final = 10.0
LAST_LINES: Final = 5
LAYOUT_FILE: Final = "local.json"
PR_SET_PDEATHSIG: Final = 1
# The C library is loaded here, because a forked child must not load libraries.
LIBC: Final = ctypes.CDLL(None) if sys.platform == "linux" else None


class LocalError(Exception):
    """The cluster cannot be run. The message says what to do."""


class LocalMember:
    """The process of one member, and its last known status."""

    def __init__(self, name: str, path: Path, client_port: int) -> None:
        self.name = name
        self.client_url = f"http://{HOST}:{client_port}"
        self.peer_url = f"http://{HOST}:{client_port + 1}"
        self.log_path = path / f"{name}.log"
        self.data_dir = path / name
        self.process: subprocess.Popen[bytes] | None = None
        self.status: rpc_pb2.StatusResponse | None = None
        self.printed_state = ""  # the state that was last printed
        self.program = ["-m", "kvstore"]  # the arguments of `python` that come before "serve"
        self._stub: MaintenanceAsyncStub | None = None

    def start(self, initial_cluster: str) -> None:
        command = [
            *(sys.executable, *self.program, "serve", f"--name={self.name}", f"--data-dir={self.data_dir}"),
            *(f"--listen-client-urls={self.client_url}", f"--advertise-client-urls={self.client_url}"),
            *(f"--listen-peer-urls={self.peer_url}", f"--initial-advertise-peer-urls={self.peer_url}"),
            f"--initial-cluster={initial_cluster}",
        ]
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,  # so that Ctrl-C reaches only the parent, which stops the members
                preexec_fn=_prepare_child if LIBC is not None else None,  # noqa: PLW1509  # it only makes system calls
            )

    @property
    def exit_code(self) -> int | None:
        """The process's exit code, or None while it is running."""
        return self.process.poll() if self.process is not None else None

    @property
    def leads(self) -> bool:
        return self.status is not None and self.status.leader == self.status.header.member_id

    def last_lines(self) -> list[str]:
        """Return the last lines of the member's log in readable form."""
        lines = self.log_path.read_text(errors="replace").splitlines()[-LAST_LINES:]
        return [_readable(line) for line in lines]

    async def poll(self) -> None:
        if self.exit_code is not None:
            self.status = None
            return
        if self._stub is None:  # the stub must be created on the event loop
            self._stub = rpc_pb2_grpc.MaintenanceStub(make_channel(self.client_url))
        try:
            self.status = await self._stub.Status(rpc_pb2.StatusRequest(), timeout=2 * POLL_SECONDS)
        except grpc.RpcError:
            self.status = None

    def state(self) -> str:
        if self.exit_code is not None:
            return f"exited with code {self.exit_code}"
        if self.status is None:
            return "starting"
        if not self.status.leader:
            return "no leader"
        return "leader" if self.leads else "follower"


def _readable(line: str) -> str:
    """Format a JSON log line as text. Other lines are returned unchanged."""
    try:
        fields = json.loads(line)
        details = " ".join(f"{key}={value}" for key, value in fields.items() if key not in FIRST_KEYS)
        return f"{fields['level']}: {fields['msg']} {details}".rstrip()
    except (ValueError, KeyError, TypeError, AttributeError):
        return line


def _prepare_child() -> None:
    """Make a member's process exit when its parent dies, even by SIGKILL. Also protect it from an early SIGHUP."""
    hangups.hold()
    assert LIBC is not None
    LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGTERM)


class LocalCluster:
    def __init__(self, size: int, path: Path, base_port: int) -> None:
        self.members = [LocalMember(f"m{number + 1}", path, base_port + 2 * number) for number in range(size)]
        self.initial_cluster = ",".join(f"{member.name}={member.peer_url}" for member in self.members)

    @property
    def endpoints(self) -> str:
        return ",".join(member.client_url.removeprefix("http://") for member in self.members)

    def start(self) -> None:
        for member in self.members:
            member.start(self.initial_cluster)

    async def poll(self) -> None:
        await asyncio.gather(*[member.poll() for member in self.members])

    def leader(self) -> LocalMember | None:
        """Return the leader with the highest term, if there is one."""
        terms = {member: member.status.raftTerm for member in self.members if member.status and member.leads}
        return max(terms, key=terms.__getitem__, default=None)

    async def wait_leader(self, other_than: LocalMember | None = None) -> LocalMember:
        """Wait for a leader. Raises LocalError after START_SECONDS, or if a member exits in the meantime."""
        try:
            async with asyncio.timeout(START_SECONDS):
                while True:
                    await self.poll()
                    leader = self.leader()
                    if leader is not None and leader is not other_than:
                        return leader
                    for member in self.members:
                        if member is not other_than and member.exit_code is not None:
                            raise LocalError(gone(member))
                    await asyncio.sleep(POLL_SECONDS / 5)
        except TimeoutError:
            raise LocalError(
                f"no leader after {START_SECONDS:.0f} s; see {self.members[0].log_path.parent}/*.log"
            ) from None

    async def wait_all(self) -> None:
        """Wait until every member knows a leader."""
        await self.wait_leader()
        while not all(member.status is not None and member.status.leader for member in self.members):
            await asyncio.sleep(POLL_SECONDS / 5)
            await self.wait_leader()

    def reload(self) -> None:
        for member in self.members:
            if member.process is not None:
                member.process.send_signal(signal.SIGHUP)

    async def stop(self) -> None:
        """Send SIGTERM to all members, then SIGKILL to those that do not exit in time."""
        running = [member.process for member in self.members if member.process and member.process.poll() is None]
        for process in running:
            process.terminate()
        for process in running:
            try:
                await asyncio.to_thread(process.wait, STOP_SECONDS)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    def table(self) -> Table:
        table = Table(title=f"cluster of {len(self.members)} on this machine; Ctrl-C stops it")
        for column in ("member", "pid", "state", "term", "revision", "applied", "size", "clients"):
            table.add_column(column)
        for member in self.members:
            table.add_row(*_row(member))
        return table


def _row(member: LocalMember) -> list[str]:
    status = member.status
    numbers = ["-"] * 4
    if status is not None:
        size = decimal(status.dbSize)
        numbers = [str(status.raftTerm), str(status.header.revision), str(status.raftAppliedIndex), size]
    pid = str(member.process.pid) if member.process is not None and member.exit_code is None else "-"
    return [member.name, pid, member.state(), *numbers, member.client_url]


def gone(member: LocalMember) -> str:
    """Return the message for a member that exited unexpectedly."""
    lines = "\n".join(f"    {line}" for line in member.last_lines())
    return f"member {member.name} exited with code {member.exit_code}; its last log lines ({member.log_path}):\n{lines}"


def kvctl_command() -> str:
    """Return the shortest command that runs kvctl from the current directory."""
    beside = Path(sys.executable).parent / "kvctl"
    if shutil.which("kvctl") == str(beside):
        return "kvctl"
    if not beside.exists():
        return f"{sys.executable} -m kvstore.kvctl.main"
    relative = os.path.relpath(beside)
    return str(beside) if relative.startswith("..") else relative


Tour: TypeAlias = Callable[[LocalCluster, Console], Awaitable[None]]


def run_local(size: int, data_dir: Path | None, base_port: int, tour: Tour | None) -> int:
    """Run a cluster until Ctrl-C or SIGTERM, and return the exit code. Raises LocalError.

    `tour` runs once all members are up. Without a terminal, the cluster is stopped after the tour.
    """
    temporary = data_dir is None
    path = Path(tempfile.mkdtemp(prefix="kvstore-local-")) if data_dir is None else data_dir
    try:
        _check_layout(path, size, base_port)
        check_ports(size, base_port)
        return asyncio.run(_run(LocalCluster(size, path, base_port), tour))
    finally:
        if temporary:
            shutil.rmtree(path, ignore_errors=True)


def _check_layout(path: Path, size: int, base_port: int) -> None:
    """Check that a reused directory has the same cluster size and ports, since member IDs derive from the ports."""
    layout = {"size": size, "base_port": base_port}
    file = path / LAYOUT_FILE
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not file.exists():
            file.write_text(json.dumps(layout))
            return
        found = json.loads(file.read_text())
    except (OSError, ValueError) as error:
        raise LocalError(f"{path} cannot be used: {error}; use another --data-dir") from None
    if found != layout:
        raise LocalError(
            f"{path} holds a cluster with other members: run it with --size {found.get('size')} "
            f"--base-port {found.get('base_port')}, or use another --data-dir"
        )


def check_ports(size: int, base_port: int) -> None:
    for port in range(base_port, base_port + 2 * size):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((HOST, port))
            except (OSError, OverflowError):
                raise LocalError(
                    f"port {port} is in use; stop the program that listens there, or use another --base-port "
                    f"(the cluster uses {2 * size} consecutive ports)"
                ) from None


async def _run(cluster: LocalCluster, tour: Tour | None) -> int:
    console = Console(highlight=False, soft_wrap=True)
    stopping = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stopping.set)
    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, _hangup_handler(cluster, console, stopping))
    cluster.start()
    work = asyncio.create_task(_play(cluster, tour, console))
    stop = asyncio.create_task(stopping.wait())
    try:
        await asyncio.wait([work, stop], return_when=asyncio.FIRST_COMPLETED)
        if work.done():
            return work.result()
        work.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await work
        return 0
    finally:
        with contextlib.suppress(OSError):  # the terminal may be gone
            console.print("stopping all members")
        await cluster.stop()


def _hangup_handler(cluster: LocalCluster, console: Console, stopping: asyncio.Event) -> Callable[[], None]:
    """Return a handler that passes SIGHUP on to the members.

    If the signal means that the terminal was closed, and nohup was not used, the handler stops the cluster instead.
    """
    needs_terminal = _has_terminal() and signal.getsignal(signal.SIGHUP) != signal.SIG_IGN

    def handle() -> None:
        if needs_terminal and not _has_terminal():
            console.quiet = True
            stopping.set()
        else:
            cluster.reload()
            console.print("passed SIGHUP on to the members")

    return handle


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY))
    except OSError:
        return False
    return True


async def _play(cluster: LocalCluster, tour: Tour | None, console: Console) -> int:
    await cluster.wait_all()
    if tour is not None:
        await tour(cluster, console)
        if not sys.stdin.isatty() or not console.is_terminal:
            return 0
    _print_next(cluster, console)
    return await _show(cluster, console)


def _print_next(cluster: LocalCluster, console: Console) -> None:
    kvctl = f"{kvctl_command()} --endpoints={cluster.endpoints}"
    size = len(cluster.members)
    serving = "1 member serves" if size == 1 else f"{size} members serve"
    console.print(f"\n{serving} clients on {cluster.endpoints}. Try these commands in another terminal:\n")
    for subcommand in (
        "put greeting hello",
        "get greeting",
        "watch --prefix greeting",
        "history greeting",
        "endpoint status -w table",
    ):
        console.print(f"  {kvctl} {subcommand}")
    console.print(f"\nAny etcd client works too:\n  etcdctl --endpoints={cluster.endpoints} get greeting\n")


async def _show(cluster: LocalCluster, console: Console) -> int:
    """Show the members' states until all members have exited."""
    live = Live(console=console, auto_refresh=False) if console.is_terminal else None
    with live or contextlib.nullcontext():
        while True:
            await cluster.poll()
            for member in cluster.members:
                _print_state(member, console, every_state=live is None)
            if live is not None:
                live.update(cluster.table(), refresh=True)
            if all(member.exit_code is not None for member in cluster.members):
                console.print("all members have exited")
                return 1
            await asyncio.sleep(POLL_SECONDS)


def _print_state(member: LocalMember, console: Console, every_state: bool) -> None:
    """Print the state of a member if it has changed."""
    state = member.state()
    if state == member.printed_state:
        return
    member.printed_state = state
    if member.exit_code is not None:
        console.print(gone(member), markup=False)
    elif every_state:
        console.print(
            f"{member.name}: {state} (pid {member.process.pid if member.process else '-'}, {member.client_url})"
        )
