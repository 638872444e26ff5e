"""The source files that the manual and the design notes cite exist."""

import re

from tests.project.docs.pages import HARNESS_PAGES, ROOT

PAGES = [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), *(ROOT / "kvstore").rglob("DESIGN.md"), *HARNESS_PAGES]
CITED = re.compile(r"(?<![\w/*-])(?:\.\./)*((?:[a-z0-9_]+/)+[a-z0-9_]+\.py)\b")


def test_cited_source_files_exist() -> None:
    """A citation may leave out the first folders of a path. The changelog is exempt, as it describes old versions."""
    folders = ("raft", "kvstore", "tests", "bench", "tools", "proto", "examples")
    files = "".join(f"{path.as_posix()}\n" for folder in folders for path in (ROOT / folder).rglob("*.py"))
    cited = {(page, path) for page in PAGES if page.name != "CHANGELOG.md" for path in CITED.findall(page.read_text())}
    assert cited
    assert sorted(f"{page.relative_to(ROOT)}: {path}" for page, path in cited if f"/{path}\n" not in files) == []
