"""`python -m tools.evidence.clone COMMAND...`: runs a command in a fresh clone, outside the checkout's environment."""

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.support.builds import ROOT, git
from tests.support.figures import FILE_VARIABLE, note_missing, note_row


def main(command: list[str]) -> int:
    if git("status", "--porcelain", "--", ":!*.md", ":!tools/evidence/records").stdout:
        print("a clone would lack the uncommitted changes")
        note_missing("the uncommitted changes")
        return 0
    environment = {name: value for name, value in os.environ.items() if name != FILE_VARIABLE}
    environment["PATH"] = os.pathsep.join(path for path in os.get_exec_path() if not Path(path).is_relative_to(ROOT))
    with tempfile.TemporaryDirectory(prefix="clone-") as folder:
        os.chmod(folder, 0o755)  # some tests run members as another user
        subprocess.run(["git", "clone", "--quiet", ROOT, folder], check=True)
        began = time.monotonic()
        code = subprocess.call(command, cwd=folder, env=environment)
        if code == 0:
            note_row("clone", [f"`{' '.join(command)}`"], [round(time.monotonic() - began)])
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
