"""Starts, polls and stops the processes of a cluster on this machine, for `kvstore local` and the pytest fixtures."""

import asyncio
import ctypes
import json
import signal
import socket
import subprocess
import sys
import urllib.request
from pathlib import Path
from typing import TYPE_CHECKING, Final

import grpc

from kvstore.common import hangups
from kvstore.member.logs import FIRST_KEYS
from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from kvstore.rpc import make_channel

if TYPE_CHECKING:
    from kvstore.pb.rpc_pb2_grpc import MaintenanceAsyncStub

HOST: Final = "127.0.0.1"
POLL_SECONDS: Final = 0.5
START_POLL_SECONDS: Final = 0.1  # the shorter poll interval that is used while waiting for a leader
START_SECONDS: Final = 120.0  # a busy machine can take a minute to start three members
STOP_SECONDS: Final = 10.0
LAST_LINES: Final = 5  # how many lines of its log are shown when a member exits
PR_SET_PDEATHSIG: Final = 1  # the option of prctl(2) that signals a process when its parent dies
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
        self.status: rpc_pb2.StatusResponse | None = None  # None unless the last poll got a response
        self._role = ""  # "leader", "follower" or "no leader"; empty unless the last poll got a response
        self.printed_state = ""  # the state that was last printed
        self.program = ["-m", "kvstore"]  # the arguments of `python` that come before "serve"
        self._stub: MaintenanceAsyncStub | None = None

    def start(self, initial_cluster: str) -> None:
        command = [
            sys.executable,
            *self.program,
            "serve",
            f"--name={self.name}",
            f"--data-dir={self.data_dir}",
            f"--listen-client-urls={self.client_url}",
            f"--advertise-client-urls={self.client_url}",
            f"--listen-peer-urls={self.peer_url}",
            f"--initial-advertise-peer-urls={self.peer_url}",
            f"--initial-cluster={initial_cluster}",
            "--single-clock=true",
            "--enable-grpc-reflection=true",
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
        return self._role == "leader"

    @property
    def has_leader(self) -> bool:
        return self._role in ("leader", "follower")

    def last_lines(self) -> list[str]:
        """Return the last lines of the member's log in readable form."""
        lines = self.log_path.read_text(errors="replace").splitlines()[-LAST_LINES:]
        return [_readable(line) for line in lines]

    async def poll(self) -> None:
        if self.exit_code is not None:
            self.status = None
            self._role = ""
            return
        if self._stub is None:  # the stub must be created on the event loop
            self._stub = rpc_pb2_grpc.MaintenanceStub(make_channel(self.client_url))
        try:
            self.status = await self._stub.Status(rpc_pb2.StatusRequest(), timeout=2 * POLL_SECONDS)
            self._role = _role(self.status.leader == self.status.header.member_id, bool(self.status.leader))
        except grpc.RpcError as error:
            self.status = None
            needs_login = error.code() is grpc.StatusCode.INVALID_ARGUMENT
            self._role = await asyncio.to_thread(self._role_by_metrics) if needs_login else ""

    def _role_by_metrics(self) -> str:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(f"{self.client_url}/metrics", timeout=2 * POLL_SECONDS) as response:
                metrics = response.read()
        except OSError:
            return ""
        return _role(b"\netcd_server_is_leader 1" in metrics, b"\netcd_server_has_leader 1" in metrics)

    def state(self) -> str:
        if self.exit_code is not None:
            return f"exited with code {self.exit_code}"
        return self._role or "starting"


def _role(leads: bool, has_leader: bool) -> str:
    if leads:
        return "leader"
    return "follower" if has_leader else "no leader"


def _readable(line: str) -> str:
    """Format a JSON log line as text. Other lines are returned unchanged."""
    try:
        fields = json.loads(line)
        details = " ".join(f"{key}={value}" for key, value in fields.items() if key not in FIRST_KEYS)
        return f"{fields['level']}: {fields['msg']} {details}".rstrip()
    except ValueError, KeyError, TypeError, AttributeError:
        return line


def _prepare_child() -> None:
    """Prepare a member's process, between the fork and the start of its program.

    SIGHUP is blocked until the member has a handler for it. The kernel is asked to send the member SIGTERM when its
    parent dies, so that no member is left running even if the parent is killed with SIGKILL.
    """
    hangups.hold()
    assert LIBC is not None
    LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGTERM)


class LocalCluster:
    """The members m1, m2 and so on. Each has two consecutive ports: one for clients, and one for peers."""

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
        terms = {member: member.status.raftTerm if member.status else 0 for member in self.members if member.leads}
        return max(terms, key=lambda member: terms[member], default=None)

    async def wait_leader(self, other_than: LocalMember | None = None) -> LocalMember:
        """Wait for a leader. Raises LocalError after START_SECONDS, or if a member exits in the meantime.

        other_than: a member to ignore, such as a leader that has just been killed.
        """
        try:
            async with asyncio.timeout(START_SECONDS):
                while True:
                    await self.poll()
                    leader = self.leader()
                    if leader is not None and leader is not other_than:
                        return leader
                    for member in self.members:
                        if member is not other_than and member.exit_code is not None:
                            raise LocalError(exit_message(member))
                    await asyncio.sleep(START_POLL_SECONDS)
        except TimeoutError:
            raise LocalError(
                f"no leader after {START_SECONDS:.0f} s; see {self.members[0].log_path.parent}/*.log"
            ) from None

    async def wait_all(self) -> None:
        """Wait until every member knows a leader."""
        await self.wait_leader()
        while not all(member.has_leader for member in self.members):
            await asyncio.sleep(START_POLL_SECONDS)
            await self.wait_leader()  # polls the members again, and raises if one has exited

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


def exit_message(member: LocalMember) -> str:
    """Return the message for a member that exited unexpectedly."""
    lines = "\n".join(f"    {line}" for line in member.last_lines())
    return f"member {member.name} exited with code {member.exit_code}; its last log lines ({member.log_path}):\n{lines}"


def check_ports(size: int, base_port: int) -> None:
    for port in range(base_port, base_port + 2 * size):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((HOST, port))
            except OSError, OverflowError:
                raise LocalError(
                    f"port {port} is in use; stop the program that listens there, or use another --base-port "
                    f"(the cluster uses {2 * size} consecutive ports)"
                ) from None
