"""Launches real member processes (kvstore, an older build or etcd) on free loopback ports.

    with Cluster(3, tmp_path) as cluster:          # started, every member ready
        leader = cluster.wait_leader()             # a Member
        leader.kill()                              # SIGKILL
        cluster.wait_leader(other_than=leader)
        leader.start(); leader.wait_ready()        # same ports, same data directory
        cluster.endpoints                          # ["http://127.0.0.1:40001", ...] of all members
        cluster.kv()                               # a KV stub for the first running member, or kv(member)

`Cluster(size, path, flags=[...], environment={...})` gives every member more flags and variables. With
`tls=certificates`, all ports use TLS and require a client certificate. A member logs to `member.log_path`, and
`member.log()` returns the text. Nothing here sleeps for a fixed time: each wait polls a condition, and a timeout shows
the member's last log lines.
"""

from __future__ import annotations

import itertools
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import TracebackType
from typing import Any

import grpc

from kvstore.common.urls import is_local
from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from tests.support.certificates import Certificates, KeyFiles
from tests.support.nursery import Born, bear, can_bear
from tests.support.ports import free_ports
from tests.support.waiting import WAIT_SECONDS, wait_for

READY = "ready to serve client requests"
POLL_SECONDS = 0.02
PROGRAM = [sys.executable, "-m", "kvstore", "serve"]


class Member:
    """One `kvstore serve` process, which can be killed and restarted on its data directory."""

    def __init__(
        self,
        name: str,
        path: Path,
        client_port: int,
        peer_port: int,
        tls: Certificates | KeyFiles | None = None,
        host: str = "127.0.0.1",
    ) -> None:
        scheme = "http" if tls is None else "https"
        self.name = name
        self.tls = tls
        self.data_dir = path / name
        self.log_path = path / f"{name}.log"
        self.trace_path = path / f"{name}.trace"  # for --raft-trace; an empty line marks each restart
        self.admin_path = path / f"{name}.sock"
        self.client_url = f"{scheme}://{host}:{client_port}"
        self.peer_url = f"{scheme}://{host}:{peer_port}"
        self.target = f"{host}:{client_port}"  # for a grpc channel
        self.client_port = client_port
        self.peer_port = peer_port
        self.arguments: list[str] = []
        self.environment: dict[str, str] = {}
        self.wrapper: list[str] = []  # words that precede the command, such as strace and its options
        self.program = PROGRAM
        self.expected: list[str] = []  # log errors that contain one of these texts are expected by the test
        self.process: subprocess.Popen[bytes] | Born | None = None
        self._log_start = 0
        self._channel: grpc.Channel | None = None

    def command(self) -> list[str]:
        return [*self.wrapper, *self.program, *self.arguments]

    def start(self) -> None:
        """Start the process, without waiting until it is ready."""
        assert not self.running, f"{self.name} runs already"
        self._log_start = self.log_path.stat().st_size if self.log_path.exists() else 0
        if self.trace_path.exists():
            with self.trace_path.open("a") as trace:
                trace.write("\n")
        command = self.command()
        environment = {**clean_environment(), **self.environment}
        options = self._nursery_options()
        is_ours = command == [*self.wrapper, *PROGRAM, *self.arguments]
        if is_ours and options is not None and can_bear(environment):
            log = self.log_path
            arguments = [PROGRAM[-1], *self.arguments]
            self.process = bear("kvstore", arguments, environment, log, log, seed=self.peer_port, **options)
            return
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(
                command, stdout=log, stderr=log, stdin=subprocess.DEVNULL, env=environment, start_new_session=True
            )

    def _nursery_options(self) -> dict[str, Any] | None:
        """Return the options with which the nursery does what the wrapper would, or None if it cannot."""
        options: dict[str, Any] = {}
        for program, option in itertools.zip_longest(self.wrapper[::2], self.wrapper[1::2], fillvalue=""):
            match program, *option.split("=", 1):
                case "nsenter", "--net", namespace:
                    options["network"] = namespace
                case "env", "--chdir", build:
                    options["build"] = build
                case "prlimit", "--data", size:
                    options["data_bytes"] = int(size)
                case _:
                    return None
        return options

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    def log(self) -> str:
        """Return the process's stdout and stderr since its latest start."""
        with self.log_path.open("rb") as log:
            log.seek(self._log_start)
            return log.read().decode(errors="replace")

    def wait_ready(self, timeout: float = WAIT_SECONDS) -> None:
        """Wait until the member logs that it is ready. Fail immediately if the process exits instead."""

        def ready() -> bool:
            if READY in self.log():
                return True
            assert self.running, f"{self.name} exited with {self.process and self.process.poll()}:\n{self.log()}"
            return False

        wait_for(ready, lambda: f"{self.name} ready; its log:\n{self.log()[-3000:]}", timeout)
        # Wait for the channel too, since it may still be backing off after a connection failure.
        grpc.channel_ready_future(self.channel).result(timeout)

    def wait_exit(self, timeout: float = WAIT_SECONDS) -> int:
        """Wait until the process exits by itself, and return its exit code."""
        assert self.process is not None
        try:
            return self.process.wait(timeout)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"{self.name} still runs after {timeout:.0f} s:\n{self.log()[-3000:]}") from None

    def kill(self) -> None:
        """Send SIGKILL to the whole process group, so that a wrapper dies too, and wait for the exit."""
        if self.process is not None:
            if self.process.poll() is None:
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()

    def stop(self, timeout: float = WAIT_SECONDS) -> int:
        """Send SIGTERM, wait for the exit, and return the exit code."""
        assert self.process is not None
        if self.process.poll() is None:
            self.process.terminate()
        return self.wait_exit(timeout)

    @property
    def channel(self) -> grpc.Channel:
        """A cached gRPC channel to the member, which reconnects by itself after a restart."""
        if self._channel is None:
            options = [
                ("grpc.use_local_subchannel_pool", 1),
                ("grpc.initial_reconnect_backoff_ms", 50),
                # gRPC also uses this value as the handshake timeout, so TLS needs a larger one.
                ("grpc.min_reconnect_backoff_ms", 50 if self.tls is None else 1000),
                ("grpc.max_reconnect_backoff_ms", 200),
                ("grpc.max_receive_message_length", -1),
            ]
            if self.tls is None:
                self._channel = grpc.insecure_channel(self.target, options=options)
            else:
                own = self.tls.client
                credentials = grpc.ssl_channel_credentials(
                    *(file.read_bytes() for file in (self.tls.ca, own.key, own.cert))
                )
                self._channel = grpc.secure_channel(self.target, credentials, options=options)
        return self._channel

    def status(self, timeout: float = 2.0) -> rpc_pb2.StatusResponse | None:
        """Return the response to Maintenance.Status, or None if the call fails."""
        try:
            stub = rpc_pb2_grpc.MaintenanceStub(self.channel)
            response: rpc_pb2.StatusResponse = stub.Status(rpc_pb2.StatusRequest(), timeout=timeout)
        except grpc.RpcError:
            return None
        return response

    @property
    def member_id(self) -> int:
        """The member's ID, as it reports it in its status."""
        return int(wait_for(self.status, f"{self.name} answers").header.member_id)

    def admin(self, **request: str) -> dict[str, Any]:
        """Send one request to the admin socket, which needs Cluster(admin=True). Raises AssertionError on a refusal."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(WAIT_SECONDS)
            connection.connect(str(self.admin_path))
            connection.sendall(json.dumps(request).encode() + b"\n")
            with connection.makefile() as answers:
                answer: dict[str, Any] = json.loads(answers.readline())
        assert answer.pop("ok"), answer
        return answer

    def arm(self, name: str, actions: str) -> None:
        """Set a failpoint of the running process."""
        self.admin(do="set", name=name, actions=actions)

    def disarm(self, name: str) -> None:
        self.admin(do="clear", name=name)

    def close(self) -> None:
        self.kill()
        if self._channel is not None:
            self._channel.close()
            self._channel = None

    def __repr__(self) -> str:
        return f"Member({self.name} {self.client_url})"


class Cluster:
    """A cluster of `size` members. As a context manager, it starts all members on entry and kills them on exit."""

    def __init__(
        self,
        size: int,
        path: Path,
        *,
        flags: list[str] | None = None,
        environment: dict[str, str] | None = None,
        tls: Certificates | KeyFiles | None = None,
        admin: bool = False,
        hosts: list[str] | None = None,
        make: Callable[..., Member] = Member,
        program: list[str] | None = None,
        peer_ports: list[int] | None = None,
    ) -> None:
        """`admin` gives each member an admin socket, for failpoints.

        `hosts` lists the members' addresses, by default loopback.

        `program` is a command to run instead of kvstore, such as etcd. It gets the same flags.
        """
        ports = free_ports(size)
        peer_ports = peer_ports or free_ports(size)
        path.mkdir(parents=True, exist_ok=True)
        self._path = path
        self._flags = list(flags or [])
        self._environment = dict(environment or {})
        self._admin = admin
        self._tls = tls
        self._make = make
        self._names = itertools.count(size + 1)
        self._removed: list[Member] = []
        hosts = hosts or ["127.0.0.1"] * size
        self.members = [
            make(f"m{number + 1}", path, ports[number], peer_ports[number], tls, hosts[number])
            for number in range(size)
        ]
        for member in self.members:
            member.program = program or member.program
        self.initial_cluster = ",".join(f"{member.name}={member.peer_url}" for member in self.members)
        for member in self.members:
            self._prepare(member)

    def _prepare(self, member: Member) -> None:
        member.environment = dict(self._environment)
        if self._tls is None and not is_local(member.peer_url):
            member.environment["KVSTORE_INSECURE"] = "true"  # not a flag, which etcd and older releases would refuse
        member.arguments = [*self.member_flags(member), *self._flags]
        if self._admin:
            member.arguments.append(f"--admin-socket={member.admin_path}")

    def move_data(self, member: Member, to: Path) -> None:
        """Give the member another data directory. Call this before its first start."""
        member.data_dir = to
        self._prepare(member)

    def member_flags(self, member: Member) -> list[str]:
        return [
            f"--name={member.name}",
            f"--data-dir={member.data_dir}",
            f"--listen-client-urls={member.client_url}",
            f"--advertise-client-urls={member.client_url}",
            f"--listen-peer-urls={member.peer_url}",
            f"--initial-advertise-peer-urls={member.peer_url}",
            f"--initial-cluster={self.initial_cluster}",
            "--bcrypt-cost=4",  # hashing a password takes 1 ms of CPU instead of 60
            *(self._tls.member_flags() if self._tls is not None else ()),
        ]

    def start(self) -> None:
        """Start every member that does not run, and wait until all are ready."""
        for member in self.members:
            if not member.running:
                member.start()
        for member in self.members:
            member.wait_ready()

    def add_member(self, *, learner: bool = False, timeout: float = WAIT_SECONDS) -> Member:
        """Add a member to the cluster and return it unstarted. The caller runs `start` and `wait_ready`."""
        member = self._make(f"m{next(self._names)}", self._path, *free_ports(2), self._tls)
        request = rpc_pb2.MemberAddRequest(peerURLs=[member.peer_url], isLearner=learner)

        def added() -> rpc_pb2.MemberAddResponse | None:
            try:
                response: rpc_pb2.MemberAddResponse = self.members_stub().MemberAdd(request, timeout=timeout)
            except grpc.RpcError as error:
                if "unhealthy cluster" in error.details():  # members must first be connected for a few seconds
                    return None
                raise
            return response

        answer = wait_for(added, f"{member.name} may be added", timeout)
        # Build --initial-cluster as an operator would: all current members, including the new one.
        names = {one.peer_url: one.name for one in [*self.members, member]}
        self.initial_cluster = ",".join(f"{names[url]}={url}" for one in answer.members for url in one.peerURLs)
        self._prepare(member)
        member.arguments.append("--initial-cluster-state=existing")
        self.members.append(member)
        return member

    def join_member(self, through: Member, *flags: str, program: list[str] = PROGRAM) -> Member:
        """Start and return a new member that knows only the peer address of `through`, which it gets by --join."""
        member = self._make(f"m{next(self._names)}", self._path, *free_ports(2), self._tls)
        self._prepare(member)
        member.arguments = [one for one in member.arguments if not one.startswith("--initial-cluster=")]
        member.arguments += [f"--join={through.peer_url.partition('://')[2]}", *flags]
        member.program = program
        member.start()
        self.members.append(member)
        return member

    def promote(self, member: Member, timeout: float = WAIT_SECONDS) -> None:
        """Promote a learner, retrying until it has caught up enough to become a voter."""
        request = rpc_pb2.MemberPromoteRequest(ID=member.member_id)

        def promoted() -> bool:
            try:
                self.members_stub().MemberPromote(request, timeout=timeout)
            except grpc.RpcError as error:
                if "in sync with leader" in error.details():
                    return False
                raise
            return True

        wait_for(promoted, f"{member.name} is promoted", timeout)

    def remove_member(self, member: Member, timeout: float = WAIT_SECONDS) -> None:
        """Remove a member from the cluster. Its process is expected to exit by itself."""
        request = rpc_pb2.MemberRemoveRequest(ID=member.member_id)
        self.members.remove(member)
        self._removed.append(member)
        self.members_stub().MemberRemove(request, timeout=timeout)

    def move_leader(self, to: Member, timeout: float = WAIT_SECONDS) -> None:
        stub = rpc_pb2_grpc.MaintenanceStub(self.wait_leader().channel)
        stub.MoveLeader(rpc_pb2.MoveLeaderRequest(targetID=to.member_id), timeout=timeout)

    def members_stub(self) -> rpc_pb2_grpc.ClusterStub:
        return rpc_pb2_grpc.ClusterStub(self.running[0].channel)

    def stop(self) -> None:
        """Kill all members that still run. Calling this twice is harmless."""
        for member in self._removed:
            member.close()
        for member in self.members:
            member.close()

    def __enter__(self) -> Cluster:
        try:
            self.start()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.stop()

    @property
    def endpoints(self) -> list[str]:
        return [member.client_url for member in self.members]

    @property
    def running(self) -> list[Member]:
        return [member for member in self.members if member.running]

    def leader(self) -> Member | None:
        """Return the running member that reports itself as leader with the highest term, or None."""
        found: tuple[int, Member] | None = None
        for member in self.running:
            status = member.status()
            if (
                status is not None
                and status.leader == status.header.member_id
                and (found is None or status.raftTerm > found[0])
            ):
                found = (status.raftTerm, member)
        return found[1] if found else None

    def wait_leader(self, *, other_than: Member | None = None, timeout: float = WAIT_SECONDS) -> Member:
        def elected() -> Member | None:
            leader = self.leader()
            return leader if leader is not None and leader is not other_than else None

        return wait_for(elected, "a leader", timeout)

    def kill_leader(self) -> Member:
        """Kill the current leader and return it."""
        leader = self.wait_leader()
        leader.kill()
        return leader

    def kv(self, member: Member | None = None) -> rpc_pb2_grpc.KVStub:
        return rpc_pb2_grpc.KVStub((member or self.running[0]).channel)

    def each_kv(self) -> Iterator[rpc_pb2_grpc.KVStub]:
        for member in self.running:
            yield self.kv(member)


def clean_environment() -> dict[str, str]:
    """Return the environment without any kvstore or etcd settings that the developer may have exported."""
    return {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("KVSTORE_", "ETCD_", "KVCTL_", "ETCDCTL_"))
    }


def transport_flags(transport: str) -> list[str]:
    """Return the flags that make a TLS member use `transport`, which is an `--rpc` value or "relayed".

    grpcio cannot check a peer's address against its certificate, so that check is turned off for grpcio.
    """
    if transport == "relayed":
        return ["--relays=1"]
    return [f"--rpc={transport}", *(["--peer-skip-client-san-verification"] if transport == "grpcio" else [])]
