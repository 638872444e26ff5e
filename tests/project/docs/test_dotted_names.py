"""Every class that the manual names by its dotted path can be imported from that path."""

import pkgutil
import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
# The Django classes are excluded, because importing them requires Django settings.
CLASS = re.compile(r"`(kvstore\.(?!v1\.|contrib\.django\.)(?:[a-z_]+\.)*[A-Z]\w+)`")


def test_documented_classes_can_be_imported():
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    names = {name for page in pages for name in CLASS.findall(page.read_text())}
    assert names
    for name in sorted(names):
        pkgutil.resolve_name(name)
