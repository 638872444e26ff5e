"""Unfinished runs that earlier releases have recorded in their lenient mode, which was that of a plain `App()`.

situations.py has the workflows, and journals.json.xz their journals. To record them again, which takes a minute:

    python -m tests.kvstore.tasks.workflows.lenient_runs
"""

from pathlib import Path

JOURNALS = Path(__file__).with_name("journals.json.xz")
RELEASES = {"0.2": "62fce67", "0.3": "2dfad5a9", "0.4": "786f80fd", "0.7": "0cc62a4f"}
