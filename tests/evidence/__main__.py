"""`python -m tests.evidence`: the command of cli.py, for this checkout's jobs and records."""

import os
import signal
import sys
from pathlib import Path

from tests.evidence.cli import main
from tests.evidence.jobs import JOBS
from tests.evidence.records import FOLDER
from tests.evidence.tables import publish
from tests.support.builds import ROOT

if __name__ == "__main__":
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{ROOT / 'build/tools/bin'}:{os.environ['PATH']}"
    for number in (signal.SIGINT, signal.SIGTERM):  # a shell makes its background jobs ignore SIGINT
        signal.signal(number, signal.default_int_handler)
    sys.exit(main(sys.argv[1:], JOBS, ROOT, FOLDER, publish))
