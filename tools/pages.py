"""Updates the generated part of a page of the manual, which lies between `<!-- NAME ... -->` and `<!-- /NAME -->`."""

import re
from pathlib import Path


def filled(page: Path, name: str, part: str) -> str:
    """Return the page's text, with the generated part called `name` replaced by `part`."""
    place = re.compile(rf"(<!-- {name}\b.*?-->\n).*(<!-- /{name} -->)", re.DOTALL)
    text, places = place.subn(lambda marks: f"{marks[1]}{part}\n{marks[2]}", page.read_text())
    assert places == 1, f"{page} has no place for {name}"
    return text
