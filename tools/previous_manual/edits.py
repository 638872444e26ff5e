"""The changes that the changelog's upgrade steps demand of the previous release's blocks."""

import re
import tomllib
from dataclasses import dataclass
from pathlib import Path

from tests.support.builds import ROOT
from tests.support.releases import previous_version


@dataclass(frozen=True)
class Edit:
    step: str  # the first words of the upgrade step
    file: str  # a page or an example of the release
    old: str
    new: str
    test: str  # the release's test that fails without this edit

    def make(self, tree: Path) -> None:
        text = (tree / self.file).read_text()
        if text.count(self.old) != 1:
            raise ValueError(f"{self.file} must have {self.old!r} exactly once")
        (tree / self.file).write_text(text.replace(self.old, self.new))


def upgrade_steps(changelog: str, previous: str) -> list[str]:
    """Return the list items under a heading about upgrading, from the part above the previous release."""
    unreleased = changelog[: changelog.index(f"\n## {previous}\n")]
    sections = re.findall(r"(?ims)^### [^\n]*upgrad[^\n]*\n(.*?)(?=^#{2,3} |\Z)", unreleased)
    items = re.findall(r"(?m)^(?:-|\d+\.) (.*(?:\n +.*)*)", "".join(sections))
    return [" ".join(item.split()) for item in items]


def parse_edits(text: str, steps: list[str]) -> list[Edit]:
    """Raises ValueError unless each edit names one of the steps."""
    edits = [Edit(**table) for table in tomllib.loads(text).get("edit", [])]
    for edit in edits:
        if not edit.step or sum(step.startswith(edit.step) for step in steps) != 1:
            raise ValueError(f"exactly one unreleased upgrade step in CHANGELOG.md must begin with {edit.step!r}")
    return edits


def read_edits() -> list[Edit]:
    steps = upgrade_steps((ROOT / "CHANGELOG.md").read_text(), previous_version())
    return parse_edits(Path(__file__).with_suffix(".toml").read_text(), steps)
