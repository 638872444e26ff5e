"""Prints each failpoint with its file, and what a sleep there blocks: `python -m tools.list_failpoints`."""

import ast
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import kvstore.common.failpoints  # noqa: F401  # declares its points
from raft.failpoints import POINTS

ROOT: Final = Path(__file__).parent.parent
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


if __name__ == "__main__":
    print(table())
