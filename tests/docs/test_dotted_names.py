"""The classes that the manual names by their full path exist there."""

import pkgutil
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
CLASS = re.compile(r"`(kvstore\.(?!v1\.|contrib\.django\.)(?:[a-z_]+\.)*[A-Z]\w+)`")  # Django's need its settings


def test_classes_can_be_imported():
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    names = {name for page in pages for name in CLASS.findall(page.read_text())}
    assert names
    for name in sorted(names):
        pkgutil.resolve_name(name)
