"""Installs the large programs that only a few suites need. The Makefile has their recipes."""

import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[2]


def installed(name: str) -> Path:
    """Return the folder build/NAME, which is filled on first use."""
    subprocess.run(["make", "--silent", f"build/{name}/.ready"], cwd=ROOT, check=True)
    return ROOT / "build" / name
