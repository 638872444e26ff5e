"""Finds the releases' commits in the table of docs/reference/releases.md."""

import re

from kvstore.version import VERSION
from tests.support.builds import ROOT, commit_of

PAGE = ROOT / "docs/reference/releases.md"
# Two commits that agree in these paths give the same results.
SERVER_CODE = ("raft", "kvstore", "setup.py", ":(exclude)raft/testing", ":(exclude)*.md")


def releases() -> dict[str, str]:
    """Return the commit of each release."""
    return dict(re.findall(r"^\| (\d[^|]*) \| `(\w+)` \|$", PAGE.read_text(), re.MULTILINE))


def previous_release() -> str:
    """Return the full commit ID of the newest release before this version. Raises OSError in a shallow clone."""
    return commit_of(next(commit for release, commit in releases().items() if release != VERSION))
