"""Builds the folder in which the check runs: a release, whose code is replaced by the package under test."""

import io
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
import venv
from pathlib import Path

from tests.promises.renames import renamed

ROOT = Path(__file__).parents[2]
CODE = ("kvstore/", "raft/", "proto/")
# These helpers assemble a member from its internals, so they must be those of the package under test.
MEMBER_HELPERS = ("tests/kvstore/services/member.py", "tests/kvstore/server/live.py", "tests/support/nursery.py")

Files = dict[str, bytes]  # the contents of files, by path


def git(*arguments: str) -> bytes:
    return subprocess.run(["git", *arguments], cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout


def commit_id(name: str) -> str:
    return git("rev-parse", "--verify", f"{name}^{{commit}}").decode().strip()


def committed_files(commit: str) -> Files:
    with tarfile.open(fileobj=io.BytesIO(git("archive", commit))) as archive:
        files = {entry.name: archive.extractfile(entry) for entry in archive.getmembers()}  # this follows links
        return {path: file.read() for path, file in files.items() if file is not None}


def working_files() -> Files:
    paths = git("ls-files", "-z", "--cached", "--others", "--exclude-standard").decode().split("\0")
    return {path: (ROOT / path).read_bytes() for path in paths if (ROOT / path).is_file()}


def is_of_package(path: str) -> bool:
    """Pages among the code, such as raft/README.md, belong to the release's manual."""
    return path in MEMBER_HELPERS or (path.startswith(CODE) and not path.endswith(".md"))


def combine(release: Files, package: Files) -> Files:
    files = {path: data for path, data in release.items() if not is_of_package(path)}
    added_paths = package.keys() - release.keys()
    files |= {path: renamed(data, added_paths) for path, data in files.items() if path.startswith("tests/kvstore/")}
    return files | {path: data for path, data in package.items() if is_of_package(path)}


def build(release: str, package: str | None) -> Path:
    """Return a new folder for two commits. Without `package`, the working tree is tested."""
    files = combine(committed_files(release), committed_files(package) if package else working_files())
    trees = ROOT / "build" / "promises"
    trees.mkdir(parents=True, exist_ok=True)
    tree = Path(tempfile.mkdtemp(prefix=f"{release[:8]}-", dir=trees))
    tree.chmod(0o755)
    for path, data in files.items():
        _write(tree / path, data)
    _create_environment(tree)
    shutil.copytree(Path(__file__).parent, tree / "tests" / "promises", dirs_exist_ok=True)
    return tree


def _write(file: Path, data: bytes) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(data)
    if data.startswith(b"#!"):
        file.chmod(0o755)


def _create_environment(tree: Path) -> None:
    """Give the folder a .venv with our dependencies. PYTHONPATH would not reach every program that a test starts."""
    environment = tree / ".venv"
    venv.create(environment, symlinks=True)
    dependencies = Path(sysconfig.get_path("purelib"))
    (environment / dependencies.relative_to(sys.prefix) / "promises.pth").write_text(f"{tree}\n{dependencies}\n")
    for program in Path(sys.prefix, "bin").iterdir():
        copy = environment / "bin" / program.name
        if copy.exists() or not program.is_file():
            continue
        data = program.read_bytes()
        if data.startswith(b"#!"):
            _write(copy, data.replace(sys.prefix.encode(), bytes(environment)))
        else:
            copy.symlink_to(program)
