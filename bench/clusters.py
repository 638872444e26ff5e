"""Runs members of either system as processes, with the same flags and disk, and fresh ports and folders.

Both systems take etcd's flags. Each member has its own process session, so Ctrl-C reaches only the benchmark, which
then stops the members.
"""

import asyncio
import contextlib
import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from bench.builds import python_of
from bench.channel import CallFailedError, Channel, dial
from bench.delays import proxy
from kvstore.pb import rpc_pb2 as pb
from kvstore.rpc import tls as rpc_tls
from tests.support.certificates import Certificates, KeyFiles
from tests.support.ports import free_ports

BIN: Final = Path(sys.executable).parent
_ETCD: Final = os.environ.get("ETCD") or str(BIN / "etcd")  # the program to compare with
ETCD: Final = os.path.abspath(shutil.which(_ETCD) or _ETCD)  # members may run in another directory
LOG_LEVEL: Final = {"etcd": "error", "kvstore": "warn"}
HEARTBEAT_MS, ELECTION_MS = 100, 1000  # both systems' default, given to both
QUOTA_BYTES: Final = 8 << 30  # large values at full speed would exceed etcd's default of 2 GiB
START_SECONDS: Final = 120.0
STATUS_PATH: Final = "/etcdserverpb.Maintenance/Status"
MOVE_LEADER_PATH: Final = "/etcdserverpb.Maintenance/MoveLeader"

USER: Final = "client"
PASSWORD: Final = "benchmark"
USER_RANGES: Final = ((b"/go/", b"/go0"), (b"/puts/", b"/puts0"), (b"connected", b""))  # the keys of bench/go


class NotServedError(Exception):
    """The system does not support the feature that the row measures."""


def etcd_release(program: str = "") -> str:
    """Return etcd's version, such as "3.7.4". Exits if the program, by default ETCD, is not etcd."""
    program = program or ETCD
    try:
        said = subprocess.run([program, "--version"], capture_output=True, text=True, check=False, env={}).stdout
    except OSError as error:
        sys.exit(f"ETCD={program}: {error.strerror}")
    found = re.search(r"^etcd Version: (\S+)", said, re.MULTILINE)
    if found is None:
        sys.exit(f"ETCD={program} is not an etcd: with --version it says {said.strip()[:200]!r}")
    return found[1]


@dataclass(frozen=True)
class State:
    """A member's status, as the member reports it."""

    member_id: int
    leader: int
    revision: int
    term: int
    raft_index: int
    applied: int


def client_context(certificates: Certificates | KeyFiles, protocol: str = "h2") -> ssl.SSLContext:
    """Return a TLS context with a client certificate, which the members require."""
    context = rpc_tls.client_context(certificates.ca)
    context.load_cert_chain(certificates.client.cert, certificates.client.key)
    context.set_alpn_protocols([protocol])
    return context


class Members:
    """A cluster of one system. Members have numbers from 0."""

    def __init__(
        self,
        system: str,
        folder: Path,
        *,
        size: int = 3,
        tls: bool = False,
        cluster_key: bool = False,
        admin: bool = False,
        flags: Sequence[str] = (),
        proxied: bool = False,
        code: Path | None = None,
        program: Sequence[str] = (),
    ) -> None:
        """With `admin`, each kvstore member gets an admin socket. With `proxied`, peers call a port of a proxy.

        With `cluster_key`, TLS comes from a cluster key, and the client certificate is root's.

        `code` is the folder of the build that the members and their Python clients run; by default the current one.
        `program` replaces the system's usual command, to which the flags are added.
        """
        self.code = code
        self._program = program or ([ETCD] if system == "etcd" else [python_of(code), "-m", "kvstore", "serve"])
        self.system = system
        self.size = size
        self._admin = admin
        self._folder = folder
        self.context: ssl.SSLContext | None = None
        self._flags = list(flags)
        self.login: dict[str, str] | None = None  # for the Go client, once authentication is on
        if tls:
            certificates = self.certificates = KeyFiles(folder) if cluster_key else Certificates(folder)
            self.context = client_context(certificates)
            self._flags += certificates.member_flags()
        scheme = "https" if tls else "http"
        urls = [f"{scheme}://127.0.0.1:{port}" for port in free_ports((3 if proxied else 2) * size)]
        self.urls = urls[:size]
        self.listen_peer_urls = urls[size : 2 * size]
        self.peer_urls = urls[-size:]
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._channels: dict[int, Channel] = {}

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self._processes.values()]

    def data_dir(self, number: int) -> Path:
        return self._folder / f"m{number + 1}"

    def admin_path(self, number: int) -> Path:
        return self._folder / f"m{number + 1}.sock"

    def command(self, number: int) -> list[str]:
        peers = ",".join(f"m{other + 1}={url}" for other, url in enumerate(self.peer_urls))
        return [
            *(*self._program, f"--name=m{number + 1}", f"--data-dir={self.data_dir(number)}"),
            *(f"--listen-client-urls={self.urls[number]}", f"--advertise-client-urls={self.urls[number]}"),
            *(f"--listen-peer-urls={self.listen_peer_urls[number]}", f"--initial-cluster={peers}"),
            *(f"--initial-advertise-peer-urls={self.peer_urls[number]}", "--initial-cluster-state=new"),
            *(f"--heartbeat-interval={HEARTBEAT_MS}", f"--election-timeout={ELECTION_MS}"),
            f"--log-level={LOG_LEVEL[self.system]}",
            f"--quota-backend-bytes={QUOTA_BYTES}",
            *self._flags,
            *([f"--admin-socket={self.admin_path(number)}"] if self._admin else []),
        ]

    def start_member(self, number: int) -> None:
        """Start one process; returns at once."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("ETCD", "KV"))}
        with self._log_path(number).open("ab") as log:
            self._processes[number] = subprocess.Popen(
                self.command(number),
                stdout=log,
                stderr=log,
                stdin=subprocess.DEVNULL,
                env=environment,
                cwd=self.code,
                start_new_session=True,
            )

    def kill(self, number: int) -> None:
        """Send SIGKILL to a member's whole process group."""
        process = self._processes.pop(number, None)
        if process is not None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def stop(self) -> None:
        for number in list(self._processes):
            self.kill(number)

    async def start(self) -> int:
        """Start all members, and return the leader's number."""
        for number in range(self.size):
            self.start_member(number)
        return await self.settled()

    async def settled(self, seconds: float = START_SECONDS) -> int:
        """Wait until all members follow one leader and have nearly caught up. Returns the leader's number."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            self.check_running()
            states = [state for number in range(self.size) if (state := await self.state(number)) is not None]
            ids = [state.member_id for state in states]
            leaders = {state.leader for state in states}
            applied = [state.applied for state in states]
            if len(states) == self.size and len(leaders) == 1 and max(applied) - min(applied) < 100:
                leader = leaders.pop()
                if leader in ids:
                    return ids.index(leader)
            await asyncio.sleep(0.05)
        raise TimeoutError(f"{self.system}: the members did not settle within {seconds:.0f} s\n{self.log_tail()}")

    async def elect(self, number: int) -> int:
        """Make this member the leader, and return the leader's number."""
        leader = await self.settled()
        if leader != number and (state := await self.state(number)) is not None:
            await self.ask(leader, MOVE_LEADER_PATH, pb.MoveLeaderRequest(targetID=state.member_id).SerializeToString())
        return await self.settled()

    async def enable_auth(
        self, keys: Sequence[tuple[bytes, bytes]] = USER_RANGES, users: Sequence[str] = (USER,)
    ) -> None:
        """Turn authentication on, with users who may use only these ranges of keys. The cluster must have TLS.

        The client certificate names USER, or root with a cluster key, so requests for a member's status need no token.
        """
        pair = self.certificates.client
        name = USER
        ranges = [{"key": key, "range_end": end, "permType": "READWRITE"} for key, end in keys]
        root = [] if isinstance(self.certificates, KeyFiles) else ["root"]  # a cluster key has added root already
        for method, request in [
            *[("UserAdd", pb.AuthUserAddRequest(name=one, password=PASSWORD)) for one in (*root, *users)],
            *[("RoleAdd", pb.AuthRoleAddRequest(name=one)) for one in ("root", name)],
            *[("RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name=name, perm=one)) for one in ranges],
            ("UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root")),
            *[("UserGrantRole", pb.AuthUserGrantRoleRequest(user=one, role=name)) for one in users],
            ("AuthEnable", pb.AuthEnableRequest()),
        ]:
            await self.ask(0, f"/etcdserverpb.Auth/{method}", request.SerializeToString())
        files = {"CA": self.certificates.ca, "Cert": pair.cert, "Key": pair.key}
        self.login = {"User": name, "Password": PASSWORD} | {kind: str(path) for kind, path in files.items()}

    def check_running(self) -> None:
        for number, process in self._processes.items():
            if process.poll() is not None:
                text = self.log_tail(number)
                if "not served" in text:
                    raise NotServedError(text.strip().splitlines()[-1])
                raise RuntimeError(f"{self.system} m{number + 1} ended with {process.returncode}:\n{text}")

    async def state(self, number: int, seconds: float = 2) -> State | None:
        """Return a member's status, or None if the member does not respond in time."""
        try:
            answer = await self.ask(number, STATUS_PATH, b"", seconds)
        except OSError, CallFailedError, TimeoutError:
            return None
        found = pb.StatusResponse.FromString(answer)
        header = found.header
        return State(
            header.member_id, found.leader, header.revision, found.raftTerm, found.raftIndex, found.raftAppliedIndex
        )

    async def ask(self, number: int, path: str, message: bytes, seconds: float = 30) -> bytes:
        """Call one member over a cached connection. Raises OSError, CallFailedError or TimeoutError."""
        channel = self._channels.get(number)
        if channel is None or channel.lost:
            channel = self._channels[number] = await dial(self.urls[number], self.context)
        return await channel.ask(path, message, seconds)

    async def close(self) -> None:
        self.stop()  # first, since it needs no event loop: a cancellation then leaves no process behind
        for channel in self._channels.values():
            await channel.close()

    def rss_bytes(self) -> float:
        """Return the mean resident memory of the members."""
        return sum(self.rss_each()) / len(self._processes)

    def rss_each(self) -> list[int]:
        return [resident_bytes(pid) for pid in self.pids]

    def disk_bytes(self) -> float:
        """Return the mean disk usage of the members' data directories."""
        total = 0
        for number in range(self.size):
            for path in self.data_dir(number).rglob("*"):
                with contextlib.suppress(FileNotFoundError):  # a compaction removed it meanwhile
                    total += path.lstat().st_blocks * 512
        return total / self.size

    def _log_path(self, number: int) -> Path:
        return self._folder / f"m{number + 1}.log"

    def log_tail(self, number: int | None = None) -> str:
        """The last lines of one member's log, or of all."""
        chosen = range(self.size) if number is None else [number]
        paths = [path for one in chosen if (path := self._log_path(one)).exists()]
        return "\n".join(path.read_text(errors="replace")[-2000:] for path in paths)


def resident_bytes(pid: int, field: str = "VmRSS") -> int:
    """Return a process's resident memory. With the field "RssAnon", mapped files do not count."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith(f"{field}:"):
            return int(line.split()[1]) * 1024
    return 0  # the process is exiting


@contextlib.asynccontextmanager
async def cluster(system: str, *, round_trip_ms: float = 0, **options: Any) -> AsyncIterator[tuple[Members, int]]:
    """Yield a new, settled cluster and its leader's number. Afterwards, remove its processes and files.

    With `round_trip_ms`, each member is behind a proxy that delays it (delays.py), and the first member is the leader.
    The other options are those of Members.
    """
    with tempfile.TemporaryDirectory(prefix="bench-") as folder, contextlib.ExitStack() as proxies:
        members = Members(system, Path(folder), proxied=bool(round_trip_ms), **options)
        if round_trip_ms:
            proxies.enter_context(proxy(members.peer_urls, members.listen_peer_urls, round_trip_ms / 2))
        try:
            leader = await members.start()
            yield members, await members.elect(0) if round_trip_ms else leader
        finally:
            await members.close()
