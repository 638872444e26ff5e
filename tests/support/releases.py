"""Finds the releases' commits in the last table of docs/operations/upgrade.md."""

import re

from kvstore.version import VERSION
from tests.support.builds import ROOT, commit_of

PAGE = ROOT / "docs/operations/upgrade.md"
ROW = re.compile(r"^\| (\d[^|]*) \| `(\w+)` \|$", re.MULTILINE)
# Two commits that agree in these paths give the same results.
SERVER_CODE = ("raft", "kvstore", "setup.py", "tools/compiler.py", ":(exclude)raft/testing", ":(exclude)*.md")


def releases() -> dict[str, str]:
    """Return the commit of each release."""
    return dict(ROW.findall(PAGE.read_text()))


def previous_version() -> str:
    """Return the newest release before this version."""
    return next(release for release in releases() if release != VERSION)


def previous_commit() -> str:
    """Return the commit of the previous release, as the table has it."""
    return releases()[previous_version()]


def previous_release() -> str:
    """Return the full commit ID of the previous release. Raises OSError in a shallow clone."""
    return commit_of(previous_commit())
