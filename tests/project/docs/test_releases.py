"""The manual names releases, and only a table in docs/operations/upgrade.md maps them to commits."""

import re

from tests.project.docs.pages import HARNESS_PAGES, ROOT
from tests.support.releases import PAGE, ROW, releases

# Ids of members and tasks have 16 or 32 digits. An id without a letter cannot be told from a number.
COMMIT = re.compile(r"\b(?=\d*[a-f])(?=[a-f]*\d)(?:[0-9a-f]{7,12}|[0-9a-f]{40})\b")
COMMAND = re.compile(r"(?:^|`)(?:git|make) [^`#\n]*", re.MULTILINE)


def stray_commits(text: str) -> list[str]:
    """Return the commit ids in the text, except for those of releases in commands."""
    in_commands = COMMIT.findall(" ".join(COMMAND.findall(text)))
    unreleased = [commit for commit in in_commands if commit not in releases().values()]
    return unreleased + COMMIT.findall(COMMAND.sub(" ", text))


def test_only_a_command_may_name_a_commit_and_only_that_of_a_release() -> None:
    assert stray_commits("git reset 786f80fd\n`git show 62fce67` 8388608 defaced") == []
    assert stray_commits("`make bench`, at 786f80fd") == ["786f80fd"]
    assert stray_commits("git reset dfadbdd0") == ["dfadbdd0"]


def test_pages_name_releases_instead_of_commits() -> None:
    pages = {*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *HARNESS_PAGES}
    texts = {page: page.read_text() for page in pages}
    texts[PAGE] = ROW.sub("", texts[PAGE])
    strays = [f"{page.relative_to(ROOT)}: {commit}" for page, text in texts.items() for commit in stray_commits(text)]
    assert not strays, strays
