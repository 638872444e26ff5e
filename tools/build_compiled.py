"""`make build`: writes the compiled wheel to dist/, or to the given folder, by setting COMPILE_KVSTORE for setup.py.

It also leaves a copy of the checkout in build/compiled with the wheel unpacked over it, where tests and benchmarks run
with the compiled modules.
"""

import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parent.parent
COPY: Final = ROOT / "build" / "compiled"


def copy_checkout(to: Path) -> None:
    shutil.rmtree(to, ignore_errors=True)
    listed = subprocess.check_output(["git", "ls-files", "-co", "--exclude-standard"], cwd=ROOT, text=True)
    for file in listed.splitlines():
        (to / file).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / file, to / file)


def main(folder: str = "dist") -> None:
    copy_checkout(COPY)
    build = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--no-build-isolation", "."]
    subprocess.run(build, cwd=COPY, check=True, env=os.environ | {"COMPILE_KVSTORE": "1"})
    [wheel] = COPY.glob("*.whl")
    with zipfile.ZipFile(wheel) as packed:
        packed.extractall(COPY, [name for name in packed.namelist() if ".dist-info/" not in name])
    (ROOT / folder).mkdir(exist_ok=True)
    print(shutil.copy(wheel, ROOT / folder))


if __name__ == "__main__":
    main(*sys.argv[1:])
