"""Builds and runs the checker program of each client library.

Each program takes a task as JSON and prints one line of JSON, as `go/main.go` describes. The Go and Node programs are
built once per version of their sources, into a cache folder outside the tree.
"""

import fcntl
import hashlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "kvstore-tests"
BUILD_SECONDS = 900  # both builds download packages, and Go compiles all of gRPC
TEST_SECONDS = BUILD_SECONDS + 120  # a test's timeout includes the build, which the first test triggers
KEEP_SECONDS = 7 * 24 * 3600
BUILD = {
    "go": ["go", "build", "-o", "checker", "."],
    "node": ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"],
}
# Compiling Go's standard library and gRPC costs far more than all the checks. Without optimization, debug information,
# cgo and the compiler's own garbage collection, the build takes about 40% less CPU time.
QUICK_BUILD_ENVIRONMENT = {
    "go": {
        "GOFLAGS": "-p=2 -buildvcs=false -tags=grpcnotrace '-gcflags=all=-N -l -dwarf=false' '-ldflags=-s -w'",
        "CGO_ENABLED": "0",
        "GOGC": "off",
        "GOMEMLIMIT": "1GiB",
    },
}
RUN = {
    "go": ["{built}/checker"],
    "node": ["node", "{built}/checker.js"],
    "grpcio": [sys.executable, "-m", f"{__package__}.checker"],
}


class Missing(Exception):
    """The toolchain of the client's language is not installed."""


def program(client: str, *, quick: bool = False) -> list[str]:
    """Return the command that starts the client's checker program, after building the program if needed."""
    folder = built(client, HERE / client, quick=quick) if client in BUILD else ""
    return [word.format(built=folder) for word in RUN[client]]


def built(client: str, sources: Path, *, quick: bool = False) -> Path:
    """Build the sources with the client's toolchain unless they are cached, and return the build folder.

    A quick build makes a slower program, so it is not for measurements.
    """
    command = BUILD[client]
    variables = QUICK_BUILD_ENVIRONMENT.get(client, {}) if quick else {}
    if shutil.which(command[0]) is None:
        raise Missing(f"no {command[0]} on this machine: its client is not tried")
    digest = hashlib.sha256(json.dumps(variables).encode())
    for file in sorted(file for file in sources.iterdir() if file.is_file()):
        digest.update(f"{file.name} {file.stat().st_size} ".encode() + file.read_bytes())
    ready = CACHE / f"{client}-{digest.hexdigest()[:16]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{client}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # other pytest workers may need the same build
        if not ready.exists():
            for old in CACHE.glob(f"{client}-*"):
                if old.stat().st_mtime < time.time() - KEEP_SECONDS:
                    shutil.rmtree(old)
            new = CACHE / f"{client}.new"
            shutil.rmtree(new, ignore_errors=True)
            shutil.copytree(sources, new, ignore=shutil.ignore_patterns("node_modules"))
            done = subprocess.run(
                command,
                cwd=new,
                env=os.environ | variables,
                capture_output=True,
                text=True,
                timeout=BUILD_SECONDS,
                check=False,
            )
            assert done.returncode == 0, f"{' '.join(command)}:\n{done.stdout}{done.stderr}"
            new.rename(ready)
        os.utime(ready)
    return ready


def ask(command: list[str], kill: Callable[[], object] = lambda: None, **task: Any) -> dict[str, Any]:
    """Run the checker program on `task` and return its verdict. Call `kill` when the program prints "kill"."""
    seconds = task.setdefault("seconds", 60)
    with (
        tempfile.TemporaryFile("w+") as log,
        subprocess.Popen(
            [*command, json.dumps(task)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
            cwd=HERE.parents[2],
        ) as process,
    ):
        assert process.stdin is not None
        assert process.stdout is not None
        late = threading.Timer(seconds + 10, process.kill)
        late.start()
        verdict: dict[str, Any] = {"errors": {"the program ended without a verdict": 1}}
        try:
            for line in process.stdout:
                if line == "kill\n":
                    kill()
                    print(file=process.stdin, flush=True)
                else:
                    verdict = json.loads(line)
        finally:
            late.cancel()
            process.kill()
        if verdict["errors"]:  # the client's own log often shows the cause
            log.seek(0)
            verdict["log"] = log.read()[-2000:]
        return verdict
