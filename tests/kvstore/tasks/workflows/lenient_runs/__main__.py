"""Runs recorder.py with the code of each release, and stores what it prints."""

import json
import lzma
import subprocess
import sys

from tests.kvstore.tasks.workflows.lenient_runs import JOURNALS, RELEASES
from tests.support.builds import build_of, commit_of
from tests.support.cluster import clean_environment

journals = {}
for release, commit in RELEASES.items():
    build = build_of(commit_of(commit))
    printed = subprocess.check_output(
        [sys.executable, JOURNALS.with_name("recorder.py")], env=clean_environment() | {"PYTHONPATH": str(build)}
    )
    journals[release] = json.loads(printed)
    print(f"{release}: {len(journals[release])} runs")
JOURNALS.write_bytes(lzma.compress(json.dumps(journals).encode()))
