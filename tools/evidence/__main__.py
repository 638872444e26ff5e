"""`python -m tools.evidence`: the command of cli.py, for this checkout's jobs and records."""

import os
import signal
import sys
from pathlib import Path

from tests.support.builds import ROOT
from tools.evidence.cli import main
from tools.evidence.jobs import JOBS
from tools.evidence.records import FOLDER
from tools.evidence.tables import publish

if __name__ == "__main__":
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{ROOT / 'build/tools/bin'}:{os.environ['PATH']}"
    for number in (signal.SIGINT, signal.SIGTERM):  # a shell makes its background jobs ignore SIGINT
        signal.signal(number, signal.default_int_handler)
    sys.exit(main(sys.argv[1:], JOBS, ROOT, FOLDER, publish))
