"""The two builds of kvstore. A process runs the build in its working directory, from which `python -m` imports."""

import filecmp
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from tests.support.builds import commit_of

ROOT: Final = Path(__file__).parent.parent
# A benchmark may also be started in build/compiled, a copy of the checkout which the next build deletes.
CHECKOUT: Final = ROOT.parents[1] if ROOT.match("build/compiled") else ROOT
OWN_BUILD: Final = "plain" if ROOT == CHECKOUT else "compiled"
SOURCES: Final = ("setup.py", "tools/compiler.py", "raft/**/*.py", "kvstore/**/*.py")


def builds_of(checkout: Path) -> dict[str, Path]:
    return {"plain": checkout, "compiled": checkout / "build/compiled"}


BUILDS: Final = builds_of(CHECKOUT)


def python_of(code: Path | None) -> str:
    """Return the Python for a build's folder. Another checkout may have its own, with other dependencies."""
    checkout = CHECKOUT if code is None else code.resolve()
    python = (checkout.parents[1] if checkout.match("build/compiled") else checkout) / ".venv/bin/python"
    return str(python) if python.exists() else sys.executable


def checkout_of(name: str) -> Path:
    """Return the folder of this name, or a cached copy of the commit of this name. Raises OSError if it is neither."""
    if Path(name, "kvstore").is_dir():
        return Path(name).resolve()
    commit = commit_of(name)
    copy = CHECKOUT / "build/bench/checkouts" / commit
    if not copy.exists():
        copy.parent.mkdir(parents=True, exist_ok=True)
        unfinished = tempfile.mkdtemp(dir=copy.parent)
        archive = subprocess.run(["git", "archive", commit], cwd=CHECKOUT, capture_output=True, check=True)
        subprocess.run(["tar", "-x", "-C", unfinished], input=archive.stdout, check=True)
        os.rename(unfinished, copy)
    return copy


def update_compiled(checkout: Path = CHECKOUT) -> None:
    """Compile the checkout as `make build` does, which takes minutes, unless its build/compiled is current.

    The checkout may be a copy from `git archive`, since the build needs no repository.
    """
    copy = builds_of(checkout)["compiled"]
    if copy == ROOT or is_current(copy, checkout):
        return
    # The build asks git which files are not ignored, and an empty repository can tell that.
    with tempfile.TemporaryDirectory() as repository:
        environment = os.environ | {"GIT_DIR": repository, "GIT_WORK_TREE": "."}
        for command in (["git", "init", "--quiet"], [python_of(checkout), "-m", "tools.build_compiled"]):
            subprocess.run(command, cwd=checkout, env=environment, check=True)


def is_current(copy: Path, checkout: Path) -> bool:
    """Whether the copy has the checkout's sources, and its wheel is the one in dist/, not an unoptimized one."""
    sources = [file for pattern in SOURCES for file in checkout.glob(pattern)]
    wheels = [(wheel, checkout / "dist" / wheel.name) for wheel in copy.glob("*.whl")]
    pairs = [*wheels, *[(source, copy / source.relative_to(checkout)) for source in sources]]
    return bool(wheels) and all(two.exists() and filecmp.cmp(one, two, shallow=False) for one, two in pairs)
