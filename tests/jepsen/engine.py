"""Provides a container engine for the tests: the running one, or else a private dockerd.

The private engine has its own network namespace, mount namespace and control group, named with the harness's prefix. So
the host's firewall rules, bridges and mounts stay untouched, and the guard can stop the engine with all its containers.
The engine has no outside network, so images are imported or built from files. They are kept in build/docker between
runs. It was tested with Docker 20.10 (overlay2, cgroup v1), and an already running engine only with that same setup.

    python -m tests.jepsen.engine COMMAND...  runs a command with DOCKER_HOST set to such an engine
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import subprocess
import sys
import time

from tests.jepsen.guard import ROOT, Guarded

BASE = "python:3.14-slim"
BUILDER = "python:3.14"
IMAGE = "kvstore:jepsen"
STATE = ROOT / "build" / "docker"
WHEELS = ROOT / "build" / "wheels"
START_SECONDS = 60.0
BUILD_SECONDS = 1800.0
MADE_HERE = "kvstore.base"  # a label of the base image that deploy/base.sh makes
INSTALL = (
    "Install Docker Engine (Debian, Ubuntu: apt install docker.io; others: https://docs.docker.com/engine/install/)."
)
NOT_RUNNING = "The Docker engine is not running. Start it: sudo systemctl start docker."
NO_REGISTRY = "On a machine that reaches no image registry, run `make docker-base` as root first."


class EngineError(Exception):
    """No container engine is available, or a Docker command failed."""


def chosen_build() -> str:
    """Return which build the members run, "compiled" or "plain". The plain one is quicker to build."""
    return "compiled" if os.environ.get("COMPILE_KVSTORE") == "1" else "plain"


def running() -> bool:
    """Return whether a container engine that the tests did not start is responding."""
    return shutil.which("docker") is not None and not _refusal(dict(os.environ))


def _refusal(environment: dict[str, str]) -> str:
    """Return the client's error if it cannot reach an engine, or else an empty string."""
    command = ["docker", "version", "--format", "{{.Server.Version}}"]
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=30, env=environment)
    except subprocess.TimeoutExpired:
        return "docker version does not finish"
    return (done.stderr.strip() or "docker version fails") if done.returncode else ""


def lacking_engine() -> str:
    """Return what the user must do before this machine can provide an engine, or an empty string if it can."""
    if shutil.which("docker") is None:
        return f"Docker is not installed: no docker is on the PATH. {INSTALL}"
    refusal = _refusal(dict(os.environ))
    if not refusal:
        return ""
    if "permission denied" in refusal.lower():
        return "This user may not use the Docker engine. Run the command as root."
    if shutil.which("dockerd") is None:
        return f"No Docker engine responds, and no dockerd is on the PATH. {INSTALL}"
    return "" if os.geteuid() == 0 else NOT_RUNNING


def lacking() -> str:
    """Return what the user must do before this machine can provide an engine with a base image, or an empty string."""
    if reason := lacking_engine():
        return reason
    # A running engine pulls the base image itself, or reports an error.
    return "" if (STATE / "base").exists() or running() else f"{NOT_RUNNING} {NO_REGISTRY}"


class Engine:
    """Runs `docker` commands on the machine's running engine, or else on a private engine that `start` creates."""

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.own = False
        self.client = ["docker"]  # the start of every Docker command line
        self.environment = dict(os.environ)

    @property
    def namespace(self) -> str:
        """The name of the private engine's network namespace in /run/netns."""
        return f"{self.prefix}-engine"

    def start(self) -> None:
        if running():
            return
        if shutil.which("docker") is None or shutil.which("dockerd") is None:
            raise EngineError(lacking())
        print(f"engine    none is running, so a private dockerd starts in {STATE.relative_to(ROOT)}", flush=True)
        self.own = True
        STATE.mkdir(parents=True, exist_ok=True)
        socket = STATE / "docker.sock"
        self.environment["DOCKER_HOST"] = f"unix://{socket}"
        self.client = ["docker", f"--host=unix://{socket}"]
        subprocess.run(["ip", "netns", "add", self.namespace], check=True)
        subprocess.run(["ip", "-n", self.namespace, "link", "set", "lo", "up"], check=True)
        # A private /run keeps the daemon away from another engine's containerd and PID files.
        daemon = (
            f"mount -t tmpfs tmpfs /run && exec dockerd --host unix://{socket} --data-root {STATE}/data "
            f"--exec-root /run/docker --pidfile /run/docker.pid --bip 198.18.0.1/24 "
            f"--default-address-pool base=198.18.0.0/16,size=24 --iptables=false --ip-masq=false "
            f"--cgroup-parent /{self.prefix} --exec-opt native.cgroupdriver=cgroupfs"
        )
        enter = ["nsenter", f"--net=/run/netns/{self.namespace}", "unshare", "--mount", "--propagation", "slave"]
        with (STATE / "lock").open("w") as lock, (STATE / "dockerd.log").open("wb") as log:
            self._wait_for(lock.fileno())
            process = subprocess.Popen(
                [*enter, "sh", "-c", daemon],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                pass_fds=[lock.fileno()],  # the daemon inherits the lock, and holds it until it exits
            )
        deadline = time.monotonic() + START_SECONDS
        while _refusal(self.environment):
            if process.poll() is not None or time.monotonic() > deadline:
                raise EngineError(f"dockerd does not start; the end of {STATE}/dockerd.log:\n{self.log()}")
            time.sleep(0.1)
        self._forget()

    def _wait_for(self, lock: int) -> None:
        deadline = time.monotonic() + START_SECONDS
        while True:
            with contextlib.suppress(BlockingIOError):
                return fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if time.monotonic() > deadline:
                raise EngineError(f"another run uses {STATE}")
            time.sleep(0.1)

    def _forget(self) -> None:
        """Remove the containers, networks and volumes that a killed run left behind."""
        if dead := self.docker("ps", "-aq").split():
            self.docker("rm", "-f", "-v", *dead)
        self.docker("network", "prune", "-f")
        self.docker("volume", "prune", "-f")

    def log(self) -> str:
        return "\n".join((STATE / "dockerd.log").read_text(errors="replace").splitlines()[-10:])

    def docker(self, *arguments: str, seconds: float = 60.0) -> str:
        done = subprocess.run(
            ["docker", *arguments],
            capture_output=True,
            text=True,
            check=False,
            timeout=seconds,
            env=self.environment,
            cwd=ROOT,
        )
        if done.returncode:
            raise EngineError(f"docker {' '.join(arguments)}: {done.stderr.strip()[-2000:]}")
        return done.stdout

    def build(self) -> None:
        """Build the image from this checkout.

        The wheels of `make docker-base` are used if they exist, because a private engine cannot reach a package index.
        """
        local = self.docker("images", "-q", "--filter", f"label={MADE_HERE}", BUILDER).strip() != ""
        if self.own and not local:
            raise EngineError("no base image: make docker-base")
        options = ["--build-arg", "PIP_NO_INDEX=1"] if self.own or WHEELS.is_dir() else []
        options += ["--build-arg", f"COMPILE_KVSTORE={int(chosen_build() == 'compiled')}"]
        print(f"image     building {IMAGE} from this checkout; the first build takes minutes", flush=True)
        self.docker("build", "-q", "-f", "deploy/Dockerfile", "-t", IMAGE, *options, ".", seconds=BUILD_SECONDS)


class EngineOnly(Guarded):
    """A context manager that provides a container engine without a test network."""

    def __enter__(self) -> Engine:
        self.guard()
        engine = Engine(self.prefix)
        try:
            engine.start()
        except BaseException:
            self.close()
            raise
        return engine

    def __exit__(self, *_: object) -> None:
        self.close()


def main(command: list[str]) -> int:
    with EngineOnly() as engine:
        code = subprocess.run(command, check=False, env=engine.environment, cwd=ROOT).returncode
        if engine.own and engine.docker("images", "-q", BUILDER).strip():
            (STATE / "base").touch()
        return code


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except EngineError as failure:
        sys.exit(f"{failure}")
