"""Names a commit as the manual does, by the table in docs/reference/releases.md."""

import re

from kvstore.version import VERSION
from tests.support.builds import ROOT, commit_of, git

PAGE = ROOT / "docs/reference/releases.md"
# Two commits that agree in these paths give the same results.
SERVER_CODE = ("raft", "kvstore", "setup.py", ":(exclude)raft/testing", ":(exclude)*.md")


def releases() -> dict[str, str]:
    """Return the commit of each release."""
    return dict(re.findall(r"^\| (\d[^|]*) \| `(\w+)` \|$", PAGE.read_text(), re.MULTILINE))


def previous_release() -> str:
    """Return the full commit ID of the newest release before this version. Raises OSError in a shallow clone."""
    return commit_of(next(commit for release, commit in releases().items() if release != VERSION))


def build_name(commit: str) -> str:
    """Return "release 0.4.0" if the commit has that release's code, and otherwise "a development build of 0.4".

    A "+" after the commit stands for uncommitted changes. Git knows no such commit, so it matches no release.
    """
    for release, released_commit in releases().items():
        if git("diff", "--quiet", released_commit, commit, "--", *SERVER_CODE).returncode == 0:
            return f"release {release}"

    project = git("show", f"{commit.removesuffix('+')}:pyproject.toml").stdout
    version = re.search(r'^version = "(\d+\.\d+)', project, re.MULTILINE)
    return f"a development build of {version[1]}" if version else "an unknown build"
