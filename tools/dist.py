"""`make dist`: builds the files of a release, checks them, and runs the quickstart on each. It uploads nothing.

Every wheel is built from an sdist in an isolated environment, as pip builds it for a user, but with locked versions.
Every package is then installed outside the checkout, with the newest dependencies that it allows.
"""

import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.project.docs.pages import blocks, commands, plain
from tests.support.installs import ROOT, UV, environment, installed, local, run, run_library_counter
from tests.support.ports import ports_in_a_row
from tools import licenses
from tools.build_compiled import copy_checkout

DIST: Final = ROOT / "dist"
LOCK: Final = ROOT / "requirements-dev.lock"
QUICKSTART: Final = ROOT / "docs" / "quickstart.md"
FIRST_PORT: Final = 2379  # the first client port in the quickstart


def build(source: Path, kind: str, to: Path, *, compiled: bool = False) -> Path:
    """Build an "sdist" or a "wheel", and return its file."""
    print(f"building the {'compiled ' * compiled}{kind} from {source.name}", flush=True)
    before = set(to.glob("*"))
    command = (
        UV,
        "build",
        f"--{kind}",
        "--python",
        sys.executable,
        "--build-constraints",
        LOCK,
        "--no-create-gitignore",
    )
    run("env", f"COMPILE_KVSTORE={compiled:d}", *command, "-o", to, source, folder=source.parent)
    [made] = set(to.glob("*")) - before
    return made


def repair(wheel: Path, auditwheel: Path) -> Path:
    """Give a compiled wheel its manylinux tag. It links only to the C library, so nothing needs to be patched."""
    run(auditwheel, "repair", "--patcher=none", "--wheel-dir", DIST, wheel, folder=wheel.parent)
    [repaired] = DIST.glob("*manylinux*.whl")
    return repaired


def install(package: Path, scratch: Path) -> Path:
    """Install the package into a new virtual environment, and return that environment's folder of programs."""
    print(f"\n=== {package.name}", flush=True)
    folder = Path(tempfile.mkdtemp(dir=scratch))
    return installed(folder, "--refresh-package", package.name.partition("-")[0], package)


def try_git_url(checkout: Path, scratch: Path) -> None:
    """Make a repository of the copy, install both packages from its URL, and run the quickstart on them."""
    print("\n=== a git URL", flush=True)
    git = ("git", "-c", "user.name=kvstore", "-c", "user.email=kvstore@example.com", "-c", "commit.gpgsign=false")
    for words in ("init", "add --all", "commit --no-verify --message=Release"):
        run(*git, *words.split(), folder=checkout)
    url = f"git+{checkout.as_uri()}"
    server, client = (
        installed(Path(tempfile.mkdtemp(dir=scratch)), requirement)
        for requirement in (url, f"kvstore-raft-client[worker] @ {url}#subdirectory=deploy/client")
    )
    with cluster(server) as port:
        run_commands(server, port)
        run_python(client, port)


def shell(command: str, programs: Path, port: int = FIRST_PORT) -> str:
    """Run a command beside the environment of `programs`, and print it with its output."""
    variables = [f"PATH={programs}:/usr/bin:/bin", f"KVSTORE_URL=kvstore://127.0.0.1:{port}", "no_proxy=127.0.0.1"]
    variables.append(f"XDG_CONFIG_HOME={programs.parents[1]}")  # the user's kvctl.yaml may name a real cluster
    output = run("env", *variables, "bash", "-ec", command, folder=programs.parents[1])
    print(f"$ {command}\n{output}", end="", flush=True)
    return output


@contextmanager
def cluster(programs: Path) -> Iterator[int]:
    """Run the quickstart's three members on free ports, and yield the first port."""
    port = ports_in_a_row(6)
    with local([programs / "kvstore"], Path(tempfile.mkdtemp(dir=programs.parents[1])), port, environment()):
        yield port


def run_commands(programs: Path, port: int) -> None:
    for command, expected in commands(QUICKSTART):
        output = shell(command, programs, port)
        if expected and plain(output) != plain(expected):
            sys.exit(f"the quickstart shows another output:\n{expected}")


def run_python(programs: Path, port: int) -> None:
    for text in blocks(QUICKSTART, "python"):
        (programs.parents[1] / "quickstart.py").write_text(text.replace(f":{FIRST_PORT}", f":{port}"))
        expected = re.findall(r"print\(.*\)  # (.*)", text)
        if shell("python quickstart.py", programs, port).splitlines() != expected:
            sys.exit(f"the quickstart shows another output: {expected}")


def try_server(package: Path, scratch: Path, *, compiled: bool = False) -> Path:
    """Run the whole quickstart on a package, and return the folder of its programs."""
    programs = install(package, scratch)
    if ("(compiled)" in shell("kvstore --version", programs)) != compiled:
        sys.exit(f"{package.name} is the wrong build")
    with cluster(programs) as port:
        run_commands(programs, port)
        run("curl", "-sf", "--noproxy", "*", f"http://127.0.0.1:{port}/ui/app.js", folder=scratch)
        run_python(programs, port)
    return programs


def run_cibuildwheel_test(sdist: Path, programs: Path) -> None:
    """Test the installed wheel as cibuildwheel is configured to, with the files of the sdist."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["cibuildwheel"]
    folder = programs.parents[1]
    run(UV, "pip", "install", "--python", programs.parent, "-c", LOCK, *settings["test-requires"], folder=folder)
    with tarfile.open(sdist) as packed:
        for name in settings["test-sources"]:
            source = packed.extractfile(f"{sdist.name.removesuffix('.tar.gz')}/{name}")
            assert source is not None, f"{name} is not a file"
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(source.read())
    shell(settings["test-command"], programs)


def main(tools: Path, scratch: Path) -> None:
    """Build and check the release. `tools` is the folder that has auditwheel and twine."""
    # pyelftools, which auditwheel needs, is in the public domain.
    licenses.check((*licenses.NOT_SHIPPED, "Public Domain"), f"--python={tools}/python")
    shutil.rmtree(DIST, ignore_errors=True)
    checkout = scratch / "checkout"  # a copy, because setuptools would reuse the file list of an earlier build
    copy_checkout(checkout)
    try_git_url(checkout, scratch)
    sdist = build(checkout, "sdist", DIST)
    pure = build(sdist, "wheel", DIST)
    client = build(build(checkout / "deploy" / "client", "sdist", DIST), "wheel", DIST)
    library = build(build(checkout / "deploy" / "library", "sdist", DIST), "wheel", DIST)
    shutil.rmtree(checkout)
    compiled = repair(build(sdist, "wheel", scratch / "unrepaired", compiled=True), tools / "auditwheel")
    files = sorted(file.name for file in DIST.iterdir())
    subprocess.run([tools / "twine", "--no-color", "check", "--strict", *files], cwd=DIST, check=True)

    try_server(sdist, scratch)
    server = try_server(pure, scratch)
    run_cibuildwheel_test(sdist, try_server(compiled, scratch, compiled=True))
    programs = install(client, scratch)
    with cluster(server) as port:
        run_python(programs, port)
    if (sums := run_library_counter(install(library, scratch))) != ["1", "2", "3"]:
        sys.exit(f"the library's counter has printed {sums}")
    print(f"\nready in dist/: {' '.join(files)}")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="kvstore-dist-") as temporary:
        main(Path(sys.argv[1]).absolute(), Path(temporary))
