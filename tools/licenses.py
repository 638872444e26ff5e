"""`python -m tools.licenses` fails if the licence of a dependency is not allowed, and lists those of an install."""

import re
import subprocess
import sys
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parent.parent
SHIPPED: Final = ("MIT", "BSD", "Apache", "ISC", "PSF", "Python Software Foundation", "0BSD")
NOT_SHIPPED: Final = (*SHIPPED, "MPL-2.0", "Mozilla Public License 2.0", "ZPL-2.1")


def check(allowed: tuple[str, ...], *options: str) -> str:
    """Return the table of pip-licenses. Exits if that names a licence that is not allowed."""
    command = [sys.executable, "-m", "piplicenses", "--from=mixed", "--partial-match"]
    command += [f"--allow-only={';'.join(allowed)}", *options]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        sys.exit(done.returncode)
    return done.stdout


def main() -> None:
    check(NOT_SHIPPED)
    installed = re.findall(r"(?m)^([\w.-]+)==", (ROOT / "requirements.lock").read_text())
    print(check(SHIPPED, "--packages", *installed, "kvstore-raft"), end="")


if __name__ == "__main__":
    main()
