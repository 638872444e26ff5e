"""The manual. Some pages have a part that a program writes, between `<!-- NAME ... -->` and `<!-- /NAME -->`."""

import re
from pathlib import Path


def filled(page: Path, name: str, part: str) -> str:
    """The page's text with this part in its place."""
    place = re.compile(rf"(<!-- {name}\b.*?-->\n).*(<!-- /{name} -->)", re.DOTALL)
    text, places = place.subn(lambda marks: f"{marks[1]}{part}\n{marks[2]}", page.read_text())
    assert places == 1, f"{page} has no place for {name}"
    return text
