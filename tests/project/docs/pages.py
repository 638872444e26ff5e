"""Reads the code blocks, commands and headings of the manual's pages."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
HARNESS_PAGES = [*ROOT.glob("tests/**/*.md"), *ROOT.glob("tools/**/*.md")]
BEYOND = re.compile(
    r"""  ^(make|docker|sudo|etcd|pip|\.venv/bin/\S+)\s      # builds, servers, tests and measurements
        | \bkvstore\ (serve|local)\b
        | \b(?!127\.0\.0\.1:)\d+\.\d+\.\d+\.\d+:\d        # another machine
        | [ =/](run|opt|var|etc)/ | \$member             # folders of the system
        | ^[^\#]*(\b[0-9a-f]{16}\b | \bP?ID\b)            # an id that only the reader knows
        | \bauth\ enable\b                                # the other pages would be locked out
        | Ctrl-C | \bminutes?\b | opens\ \$EDITOR         # as the comment behind the command says
    """,
    re.VERBOSE,
)


def blocks(page: Path, *languages: str) -> list[str]:
    found = re.findall(r"^```(\w*)\n(.*?)^```$", page.read_text(), re.DOTALL | re.MULTILINE)
    return [text for language, text in found if language in languages]


def commands(page: Path) -> list[tuple[str, str]]:
    """Return the page's shell commands, each with the output that the page shows for it, or "" if it shows none."""
    found = []
    for block in blocks(page, "sh", "console"):
        text = re.sub(r"\\\n\s*", "", block)
        if text.startswith("$ "):
            found += re.findall(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", text, re.MULTILINE)
        else:
            found.append(("\n".join(line for line in text.splitlines() if not BEYOND.search(line)), ""))
    return [one for one in found if re.search(r"^[^#\n]", one[0], re.MULTILINE) and not BEYOND.search(one[0])]


def plain(text: str) -> str:
    """Normalize the parts of an output that differ from run to run: numbers, ids and column widths."""
    return " ".join(re.sub(r"\b([0-9a-f]{5,}|[\w.:]*\d[\w.:]*)\b", "0", re.sub(r"-+", "-", text)).split())


def headings(page: Path) -> set[str]:
    """Return the link anchors of the page's headings."""
    found = re.findall(r"^#+ (.*)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in found}
