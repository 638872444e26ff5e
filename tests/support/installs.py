"""Installs the packages as users do: as wheels, in a separate environment outside the checkout."""

import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.support.cluster import clean_environment
from tests.support.waiting import wait_for

ROOT = Path(__file__).parents[2]
UV = Path(sys.prefix) / "bin" / "uv"
START_SECONDS = 150.0  # longer than `kvstore local` itself waits


def run(*command: object, folder: Path) -> str:
    """What it prints. It must succeed."""
    done = subprocess.run(
        [str(part) for part in command], capture_output=True, text=True, cwd=folder, env=environment(), check=False
    )
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-4000:]
    return done.stdout


def environment() -> dict[str, str]:
    """Without what leads to the checkout."""
    return {name: value for name, value in clean_environment().items() if name not in ("PYTHONPATH", "VIRTUAL_ENV")}


def wheel(project: Path, folder: Path) -> Path:
    """The wheel of a project, built from its sdist."""
    source = folder / "source"  # a copy, since a build leaves files in it
    for name in ("kvstore", "raft", "deploy"):
        shutil.copytree(ROOT / name, source / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__", "*.so"))
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    here = ("--no-build-isolation", "--python", sys.executable)  # with the setuptools that make has installed
    run(UV, "build", "--quiet", *here, source / project.relative_to(ROOT), "-o", folder / "dist", folder=folder)
    [found] = (folder / "dist").glob("*.whl")
    return found


def installed(folder: Path, *what: object) -> Path:
    """The folder of programs of a new environment that has these packages. what: arguments of `pip install`."""
    run(UV, "venv", "--quiet", "--python", sys.executable, folder / "venv", folder=folder)
    run(UV, "pip", "install", "--quiet", "--python", folder / "venv", *what, folder=folder)
    return folder / "venv" / "bin"


@contextmanager
def local(kvstore: Sequence[object], folder: Path, port: int, env: dict[str, str]) -> Iterator[str]:
    """`kvstore local`, typed in this folder: three members on six ports from `port` on. Gives the first's address."""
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
