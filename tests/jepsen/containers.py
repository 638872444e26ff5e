"""The Docker backend, in which each member is a container of the image that users run.

A node is a container that only holds a network namespace, and the member's container joins it. A restarted member
therefore keeps its address and its faults, as a host would. The namespaces are named as in the netns backend, so faults
work the same way in both.
"""

from __future__ import annotations

import contextlib
import os
import signal
from pathlib import Path
from typing import Any

from tests.jepsen.engine import BASE, IMAGE, Engine, EngineError
from tests.jepsen.guard import LABEL
from tests.jepsen.network import Network, NetworkError, run
from tests.support.cluster import PROGRAM, Member
from tests.support.waiting import wait_for

USER = 10001  # the UID that the image runs as
OF_HOST = ("LD_PRELOAD", "PYTHONPATH")  # variables that name host paths, which must be mounted into the container


class Containers(Network):
    backend = "docker"

    def __init__(self, names: list[str]) -> None:
        super().__init__(names)
        self.engine = Engine(self.prefix)

    def _make(self) -> None:
        engine = self.engine
        engine.start()
        engine.build()
        subnet = f"198.18.{self._third}"
        engine.docker(
            *("network", "create", "--label", f"{LABEL}={self.prefix}"),
            *("--subnet", f"{subnet}.0/24", "--gateway", f"{subnet}.253"),
            *("--opt", f"com.docker.network.bridge.name={self.prefix}", self.prefix),
        )
        if engine.own:  # a shared engine's bridge is already in the harness's namespace
            self._reach(engine.namespace, self.prefix)
        for name in self.names:
            engine.docker(
                *("run", "--detach", "--rm", "--name", self.holder(name), "--label", f"{LABEL}={self.prefix}"),
                *("--network", self.prefix, "--ip", self.address[name], "--no-healthcheck", "--cap-drop", "ALL"),
                *("--entrypoint", "sleep", IMAGE, "infinity"),
            )
            pid = self.pid(self.holder(name))
            if not Path(f"/proc/{pid}").exists():
                raise NetworkError("the engine's processes are not of this machine")
            run("ip", "netns", "attach", self._name(name), str(pid))

    def holder(self, name: str) -> str:
        """Return the name of the container that holds a node's network namespace."""
        return f"{self.prefix}-{name}-net"

    def pid(self, container: str) -> int:
        """Return the PID of the container's first process, or 0 if it has none."""
        try:
            return int(self.engine.docker("inspect", "--format", "{{.State.Pid}}", container))
        except EngineError:
            return 0

    def member(self, name: str, *arguments: Any) -> Member:
        return ContainerMember(self, name, *arguments)

    def use_code(self, member: Member, code: Path | None) -> None:
        """Make the member run `code` through PYTHONPATH, or the usual code if None."""
        code = code or self.code
        member.environment.pop("PYTHONPATH", None)
        if code is not None:
            member.environment["PYTHONPATH"] = str(code)

    def code_of(self, member: Member) -> Path | None:
        for entry in Path(f"/proc/{member.pid}/environ").read_bytes().split(b"\0"):
            if entry.startswith(b"PYTHONPATH="):
                return Path(entry.partition(b"=")[2].decode())
        return None


class ContainerMember(Member):
    """A member in a container.

    `process` is the `docker run` client, which exits with the container. `pid` is the container's first process.
    """

    def __init__(self, network: Containers, name: str, path: Path, *arguments: Any) -> None:
        super().__init__(name, path, *arguments)
        self._backend = network
        self._container = f"{network.prefix}-{name}"
        self._path = path.resolve()
        self._pid = 0
        os.chown(path, USER, -1)

    def command(self) -> list[str]:
        if self.program == PROGRAM:
            # An older release lacks the module of the image's entry point.
            inside = ["--entrypoint=kvstore", IMAGE, "serve"] if "PYTHONPATH" in self.environment else [IMAGE]
        # Run etcd in the base image, since it rejects flags that kvstore's image also sets as environment variables.
        else:
            program = (f"--volume={self.program[0]}:/program:ro", "--entrypoint=/program")
            inside = [*program, f"--user={USER}", BASE, *self.program[1:]]
        return [
            *self._backend.enter(self.name),
            *self._backend.engine.client,
            *("run", "--rm", "--name", self._container, "--label", f"{LABEL}={self._backend.prefix}"),
            *("--network", f"container:{self._backend.holder(self.name)}", "--no-healthcheck", "--log-driver=none"),
            *("--cap-drop", "ALL", "--volume", f"{self._path}:{self._path}"),
            # Hide the image's /root, which its user cannot enter, because the checkout may be mounted below it.
            "--mount=type=volume,dst=/root,volume-nocopy",
            *self._disk(),
            *(f"--env={name}={value}" for name, value in self.environment.items()),
            *(f"--volume={path}:{path}:ro" for name in OF_HOST if (path := self.environment.get(name))),
            *inside,
            *self.arguments,
        ]

    def _disk(self) -> list[str]:
        """Return Docker flags that mount the member's own disk, if it has one.

        The engine may not see the harness's mounts, so it mounts the same device again. The kernel treats both mounts
        as one file system, so faults affect both.
        """
        mounted = self.data_dir.parent.resolve()
        if not mounted.is_mount():
            return []
        device = run("findmnt", "--noheadings", "--output=SOURCE", f"--mountpoint={mounted}").strip()
        volume = ("type=volume", f"dst={mounted}", "volume-driver=local", "volume-nocopy")
        return [f"--mount={','.join(volume)},volume-opt=type=ext4,volume-opt=device={device}"]

    def start(self) -> None:
        self._pid = 0
        super().start()

    @property
    def pid(self) -> int:
        if not self._pid:
            wait_for(lambda: self._backend.pid(self._container) or not self.running, f"a process of {self.name}")
            self._pid = self._backend.pid(self._container)
            assert self._pid, f"{self.name} has ended:\n{self.log()}"
        return self._pid

    def kill(self) -> None:
        if self.process is None:
            return
        while self.running:
            with contextlib.suppress(AssertionError, ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)
                self.process.wait()
        self.process.wait()
