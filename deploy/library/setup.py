"""Builds the Raft library from the repository's sources, with the full package's version."""

import shutil
import sys
import tomllib
from email import message_from_string
from pathlib import Path

from setuptools import find_packages, setup
from setuptools.command.sdist import sdist

REPOSITORY = Path("../..")
IS_SDIST = Path("PKG-INFO").exists()
SOURCE_ROOT = Path() if IS_SDIST else REPOSITORY


def version() -> str:
    if IS_SDIST:
        return message_from_string(Path("PKG-INFO").read_text("utf-8"))["Version"]
    return tomllib.loads((REPOSITORY / "pyproject.toml").read_text("utf-8"))["project"]["version"]


class SelfContainedSdist(sdist):
    """Puts the sources beside setup.py. setuptools would copy them to their relative paths, outside the archive."""

    def make_release_tree(self, base_dir, files):
        sources = {file for file in files if Path(file).is_relative_to(REPOSITORY)}
        super().make_release_tree(base_dir, [file for file in files if file not in sources])
        for source in sources:
            target = base_dir / Path(source).relative_to(REPOSITORY)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, target)


if "bdist_wheel" in sys.argv:
    shutil.rmtree("build/lib", ignore_errors=True)  # setuptools would pack the modules of another commit too

setup(
    version=version(),
    packages=find_packages(SOURCE_ROOT, include=["raft", "raft.*"]),
    package_dir={"raft": (SOURCE_ROOT / "raft").as_posix()},
    cmdclass={"sdist": SelfContainedSdist},
)
