"""Starts the clients whose pauses are measured, and nginx.

A program of clients gets the endpoints of each route as JSON. It prints "ready" once every client has been served. When
its input closes, it prints when each client was served and after what latency, and which calls and locks have failed.
"""

import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import fmean

from bench.delays import go_program
from tests.jepsen.faults.base import System
from tests.jepsen.guard import ROOT
from tests.support.cluster import clean_environment
from tests.support.waiting import wait_for

NGINX = "127.0.0.1:2370"  # in the clients' namespace
SETTLED_SECONDS = 10.0  # latencies count from this time after the start of a fault


@dataclass
class Experience:
    """How one client has fared during a fault."""

    name: str  # KIND.ROUTE
    pause: float  # the longest time in seconds for which it was not served
    latency: float | None  # its mean latency once things have settled, if it was served then
    failed: int
    has_lost_lock: bool


class Probes:
    def __init__(self, system: System, language: str, routes: dict[str, list[str]], feeder: list[str]) -> None:
        """`feeder` has the endpoints of the client that writes for the streams."""
        spec = {"Workload": "pauses", "Members": feeder, "Paths": routes}
        python = [sys.executable, str(Path(__file__).with_name("python_clients.py"))]
        program = [str(go_program())] if language == "go" else python
        self._log = system.cluster.members[0].log_path.with_name(f"{language}-clients.log")
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                [*system.network.enter("clients"), *program, json.dumps(spec)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=clean_environment() | {"PYTHONPATH": str(system.network.code or ROOT)},
            )

    def wait_ready(self) -> None:
        assert self._process.stdout.readline() == b"ready\n", self._log.read_text()[-2000:]

    def finish(self, began: float) -> list[Experience]:
        """Stop the clients, and return how they have fared since `began`."""
        ended = time.time()
        output, _ = self._process.communicate(timeout=60)
        return experiences(json.loads(output.splitlines()[0]), began, ended)


def experiences(report: dict, began: float, ended: float) -> list[Experience]:
    result = []
    for name, responses in sorted(report["served"].items()):
        times = [at for at, _ in responses if began < at < ended]
        pause = max(later - earlier for earlier, later in pairwise([began, *times, ended]))
        latencies = [latency for at, latency in responses if began + SETTLED_SECONDS < at < ended]
        latency = fmean(latencies) if latencies else None
        failed = report["failed"].get(name, 0)
        result.append(Experience(name, pause, latency, failed, name in report["lost"]))
    return result


@contextmanager
def nginx(system: System, path: Path) -> Iterator[None]:
    """Run nginx with the manual's configuration."""
    program = shutil.which("nginx") or str(ROOT / "build/proxies/bin/nginx")
    manual = re.search(r"```nginx\n(.*?)```", (ROOT / "docs/operations/proxies.md").read_text(), re.DOTALL)[1]
    servers = "".join(rf"server {member.target}\1" for member in system.cluster.members)
    text = re.sub(r"(?:\s*server \S+:2379([^;]*;))+", servers, manual)
    folders = "".join(
        f"{kind}_temp_path {path}/nginx;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    text = text.replace("http {", "http { access_log off;" + folders)
    pid = path / "nginx.pid"
    user = "user root root;"  # otherwise conda-forge's nginx looks for a group that Debian lacks
    settings = f"daemon off; master_process off; {user} pid {pid}; error_log {path}/nginx.log;"
    (path / "nginx.conf").write_text(settings + text)
    command = [*system.network.enter("clients"), program, "-e", f"{path}/nginx.log", "-c", f"{path}/nginx.conf"]
    with subprocess.Popen(command) as process:
        try:
            wait_for(pid.exists, "nginx")
            yield
        finally:
            process.kill()
