"""The two builds of kvstore. A process runs the build in its working directory, from which `python -m` imports."""

import filecmp
import subprocess
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parent.parent
# A benchmark may also be started in build/compiled, a copy of the checkout which the next build deletes.
CHECKOUT: Final = ROOT.parents[1] if ROOT.match("build/compiled") else ROOT
BUILDS: Final = {"plain": CHECKOUT, "compiled": CHECKOUT / "build/compiled"}
OWN_BUILD: Final = "plain" if ROOT == CHECKOUT else "compiled"


def update_compiled() -> None:
    """Run `make build`, which takes minutes, unless build/compiled already has the checkout's code."""
    if OWN_BUILD == "compiled":
        return
    if not is_current(BUILDS["compiled"], CHECKOUT):
        subprocess.run(["make", "build"], cwd=CHECKOUT, check=True)


def is_current(copy: Path, checkout: Path) -> bool:
    """Whether the copy has the checkout's sources, and its wheel is the one in dist/, not an unoptimized one."""
    sources = [checkout / "setup.py", *checkout.glob("raft/**/*.py"), *checkout.glob("kvstore/**/*.py")]
    wheels = [(wheel, checkout / "dist" / wheel.name) for wheel in copy.glob("*.whl")]
    pairs = [*wheels, *[(source, copy / source.relative_to(checkout)) for source in sources]]
    return bool(wheels) and all(two.exists() and filecmp.cmp(one, two, shallow=False) for one, two in pairs)
