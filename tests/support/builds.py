"""Extracts the code of earlier commits, for tests in which members of two builds work together."""

import os
import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).parent.parent.parent


def git(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["git", *words], cwd=ROOT, capture_output=True, text=True, check=False)


def commit_of(name: str) -> str:
    """Return the full ID of a commit. Raises OSError if it does not exist, for example in a shallow clone."""
    done = git("rev-parse", "--verify", "--quiet", f"{name}^{{commit}}")
    if done.returncode:
        raise OSError(f"no commit {name} here")
    return done.stdout.strip()


def build_of(commit: str) -> Path:
    """Return a cached directory with the code of `commit`, which must be a full ID.

    To run that code, put `env --chdir=DIRECTORY` before `python -m kvstore`.
    """
    path = ROOT / "build" / "earlier" / commit
    if not path.exists():
        part = path.with_suffix(f".{os.getpid()}")
        part.mkdir(parents=True)
        top = git("rev-parse", "--show-toplevel").stdout.strip()  # ROOT may be `make build`'s copy of the checkout
        archive = subprocess.run(
            ["git", "archive", commit, "raft", "kvstore"], cwd=top, capture_output=True, check=True
        )
        subprocess.run(["tar", "-x", "-C", str(part)], input=archive.stdout, check=True)
        try:
            part.rename(path)
        except OSError:  # a concurrent run has created it first
            shutil.rmtree(part)
    return path
