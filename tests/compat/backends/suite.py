"""What a suite consists of, and the environment in which its tests run."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path

from tests.compat.suites.modules import CACHE

ROOT = Path(__file__).parents[3]
TOOLS = ("pytest", "pytest-asyncio", "pytest-timeout")


@dataclass(frozen=True)
class Source:
    """A source distribution on PyPI that contains tests."""

    name: str
    version: str
    sha256: str


@dataclass(frozen=True)
class Repository:
    """A commit that contains tests. Git's `url.MIRROR.insteadOf` setting redirects the download."""

    name: str
    url: str
    commit: str


@dataclass(frozen=True)
class Suite:
    """Third-party tests for one kind of backend. Pytest runs them once for each of `sides`, with that name in BACKEND.

    Pytest runs in a folder where each source is unpacked under its name. This repository is on its PYTHONPATH, so
    `arguments` can load a plugin with `-p`, or name a module with `--pyargs`.
    """

    title: str
    requirements: Sequence[str]  # with exact versions
    arguments: Sequence[str]  # passed to pytest
    sides: Sequence[str]  # "kvstore" and the framework's own backends. "redis" gets a server, at REDIS_URL.
    sources: Sequence[Source | Repository] = ()
    # Maps a pattern for the end of a test id, such as "test_storage.py::*::test_x", to the reason why that test does
    # not apply to kvstore.
    not_applicable: Mapping[str, str] = field(default_factory=dict)


def prepare(suite: Suite) -> Path:
    """Return a folder with the suite's sources, and with kvstore and the requirements installed in its .venv."""
    lock = ROOT / "requirements.lock"
    pins = repr((suite.requirements, suite.sources, ROOT, lock.read_text()))
    folder = CACHE / f"backend-{sha256(pins.encode()).hexdigest()[:12]}"
    if not (folder / "ready").exists():
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        uv = Path(sys.executable).with_name("uv")
        _run(uv, "venv", "--quiet", "--python", sys.executable, folder / ".venv")
        packages = ["-c", lock, "-e", ROOT, *TOOLS, *suite.requirements]
        _run(uv, "pip", "install", "--quiet", "--python", folder / ".venv/bin/python", *packages)
        for source in suite.sources:
            if isinstance(source, Repository):
                _run("git", "clone", "--quiet", "--no-checkout", source.url, folder / source.name)
                _run("git", "-C", folder / source.name, "checkout", "--quiet", source.commit)
            else:
                _download(source, folder / source.name)
        (folder / "ready").touch()
    return folder


def conda(package: str) -> Path:
    """Install a package from conda-forge once, and return the folder of its programs."""
    folder = CACHE / package.replace("=", "-")
    if not (folder / "bin").exists():
        if shutil.which("micromamba") is None:
            sys.exit(f"this needs micromamba to install {package}: https://mamba.readthedocs.io")
        _run("micromamba", "create", "-q", "-y", "-p", folder, "--override-channels", "-c", "conda-forge", package)
    return folder / "bin"


def _download(source: Source, destination: Path) -> None:
    with tempfile.TemporaryDirectory(dir=destination.parent) as scratch:
        pin = Path(scratch, "pin.txt")
        pin.write_text(f"{source.name}=={source.version} --hash=sha256:{source.sha256}\n")
        options = ["--quiet", "--disable-pip-version-check", "--no-deps", "--no-binary", source.name]
        options += ["--ignore-requires-python", "--dest", scratch]
        _run(sys.executable, "-m", "pip", "download", *options, "-r", pin)
        destination.mkdir()
        _run("tar", "-xf", next(Path(scratch).glob("*.tar.gz")), "-C", destination, "--strip-components=1")


def _run(*command: str | os.PathLike[str]) -> None:
    print(*command, file=sys.stderr, flush=True)
    subprocess.run(command, check=True, stdin=subprocess.DEVNULL, stdout=sys.stderr)
