"""Installs the packages as users do: as wheels, in a separate environment outside the checkout."""

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.cluster import clean_environment
from tests.support.ports import free_ports
from tests.support.waiting import wait_for

ROOT = Path(__file__).parents[2]
UV = Path(sys.prefix) / "bin" / "uv"
START_SECONDS = 150.0  # longer than the startup timeout of `kvstore local` itself


def run(*command: object, folder: Path) -> str:
    """Run a command, assert that it succeeds, and return its stdout."""
    done = subprocess.run(
        [str(part) for part in command], capture_output=True, text=True, cwd=folder, env=environment(), check=False
    )
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-4000:]
    return done.stdout


def environment() -> dict[str, str]:
    """Return an environment without the variables that point to the checkout."""
    return {name: value for name, value in clean_environment().items() if name not in ("PYTHONPATH", "VIRTUAL_ENV")}


def wheel(project: Path, folder: Path, *, from_sdist: bool = True) -> Path:
    """Build a project's wheel, and return the wheel's path."""
    source = folder / "source"  # build from a copy, because a build leaves files in the source tree
    for name in ("kvstore", "raft", "proto", "deploy", "tools"):
        shutil.copytree(ROOT / name, source / name, ignore=shutil.ignore_patterns("__pycache__", "*.so"))
    for name in ("pyproject.toml", "setup.py", "MANIFEST.in", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    options = ["--no-build-isolation", "--python", sys.executable]  # use the setuptools that make has installed
    if not from_sdist:
        options.append("--wheel")
    run(UV, "build", "--quiet", *options, source / project.relative_to(ROOT), "-o", folder / "dist", folder=folder)
    [found] = (folder / "dist").glob("*.whl")
    return found


def installed(folder: Path, *what: object) -> Path:
    """Create a virtual environment, run `pip install` with the arguments `what`, and return its bin folder."""
    run(UV, "venv", "--quiet", "--python", sys.executable, folder / "venv", folder=folder)
    run(UV, "pip", "install", "--quiet", "--python", folder / "venv", *what, folder=folder)
    return folder / "venv" / "bin"


def run_library_counter(programs: Path) -> list[str]:
    """Run the counter of raft/README.md as three processes beside an environment. Add 1 at each; return the sums."""
    folder = programs.parents[1]
    script = re.findall(r"```python\n(.*?)```", (ROOT / "raft/README.md").read_text(), re.DOTALL)[0]
    (folder / "counter.py").write_text(script)
    peers = [f"127.0.0.1:{port}" for port in free_ports(3)]
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    processes = [
        subprocess.Popen([programs / "python", "counter.py", at, at, *peers], cwd=folder, env=environment(), **pipes)
        for at in peers
    ]
    try:
        # The counter exits if a call times out, so wait for the bootstrap first.
        wait_for(lambda: len([*folder.glob("127.*/state")]) == 3, "the cluster to begin", START_SECONDS)
        sums = []
        for process in processes:
            print(1, file=process.stdin)
            sums.append(process.stdout.readline().strip())
        return sums
    finally:
        for process in processes:
            process.kill()
            process.communicate()


@contextmanager
def local(kvstore: Sequence[object], folder: Path, port: int, env: dict[str, str]) -> Iterator[str]:
    """Run `kvstore local` in `folder`, with three members on six ports from `port`. Yield the first one's address."""
    log = folder / "local.log"
    with log.open("w") as out:
        process = subprocess.Popen(
            [*map(str, kvstore), "local", f"--base-port={port}"],
            cwd=folder,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=out,
        )
    try:
        wait_for(lambda: process.poll() is not None or "in another terminal" in log.read_text(), "it", START_SECONDS)
        assert process.poll() is None, log.read_text()
        yield f"127.0.0.1:{port}"
    finally:
        process.terminate()
        process.wait()
