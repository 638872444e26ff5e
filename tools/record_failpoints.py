"""Generates the table of docs/internals/failpoints.md from the code: `python -m tools.record_failpoints`."""

import ast
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import kvstore.common.failpoints  # noqa: F401  # declares its points
from raft.failpoints import POINTS
from tools.pages import filled

ROOT: Final = Path(__file__).parent.parent
PAGE: Final = ROOT / "docs/internals/failpoints.md"
CALLS: Final = {"fail": "call", "fail_async": "task"}


@dataclass(frozen=True)
class Place:
    """A call of a failpoint in the code."""

    name: str
    path: str
    kind: str  # what a sleep there blocks: "call" (the thread) or "task"


def places() -> list[Place]:
    """Return all calls of failpoints, file by file."""
    found = []
    for folder in ("raft", "kvstore"):
        for file in sorted((ROOT / folder).rglob("*.py")):
            text = file.read_text()
            if "failpoints" not in text or "/pb/" in file.as_posix():
                continue
            for node in ast.walk(ast.parse(text)):
                if not isinstance(node, ast.Call):
                    continue
                function = ast.unparse(node.func).removeprefix("failpoints.")
                if function in CALLS:
                    name = node.args[0].value if node.args and isinstance(node.args[0], ast.Constant) else "?"
                    found.append(Place(str(name), file.relative_to(ROOT).as_posix(), CALLS[function]))
    return found


def table() -> str:
    where = {place.name: place for place in places()}
    lines = ["| name | reached when | file | sleep blocks |", "|---|---|---|---|"]
    for name, when in POINTS.items():
        place = where.get(name, Place(name, "nowhere", "-"))
        lines.append(f"| `{name}` | {when} | {place.path} | {'the task' if place.kind == 'task' else 'the thread'} |")
    return "\n".join(lines)


def page() -> str:
    """Return the page with a regenerated table."""
    return filled(PAGE, "points", table())


if __name__ == "__main__":
    PAGE.write_text(page())
