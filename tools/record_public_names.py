"""Writes public_names.txt, the names of the code that the manual mentions: `python -m tools.record_public_names`.

The generated pages of the Python API, kvctl, the settings and the metrics are lists of public names themselves, and
change whenever one of their names goes. This list does the same for the pages that are written by hand.
"""

import inspect
import pkgutil
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer

import raft
from kvstore.cli.commands import app
from kvstore.operations.gateway.json.routes import ROUTES
from kvstore.settings.flags import SETTINGS
from tests.project.docs.pages import ROOT

FILE = Path(__file__).with_name("public_names.txt")
VARIABLE = re.compile(r'"((?:KVSTORE|KVCTL|ETCD)_[A-Z_]*[A-Z])"')
SIMULATED_CLUSTER = "raft.testing.members.SimulatedCluster"  # what the fixture `raft_cluster` returns


def text() -> str:
    """Return the list, with one "KIND NAME" on each line."""
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    manual = code_words("\n".join(page.read_text() for page in pages if page.parent.name != "internals"))
    lines = {
        *(f"command {name}" for name in commands("kvstore", typer.main.get_command(app), manual)),
        *(f"variable {name}" for name in variables() & manual),
        *(f"route {path}" for path in routes() & ROUTES.keys()),
        *(f"python {name}" for name in library()),
    }
    return "".join(f"{line}\n" for line in sorted(lines))


def code_words(markdown: str) -> set[str]:
    """Return the names and flags in the code blocks and between backticks."""
    code = re.findall(r"```.*?```|`[^`\n]+`", markdown, re.DOTALL)
    return set(re.findall(r"[\w-]+", " ".join(code)))


def commands(path: str, command: Any, manual: set[str]) -> Iterator[str]:
    """Yield the subcommands and their flags, except for the settings of `kvstore serve`."""
    yield path
    for parameter in command.params:
        for flag in manual.intersection([*parameter.opts, *parameter.secondary_opts]):
            if flag.startswith("-") and not (command.name == "serve" and flag.lstrip("-") in SETTINGS):
                yield f"{path} {flag}"
    for name in manual.intersection(getattr(command, "commands", ())):
        yield from commands(f"{path} {name}", command.get_command(None, name), manual)


def variables() -> set[str]:
    """Return the environment variables that the source code spells out."""
    return {name for file in (ROOT / "kvstore").rglob("*.py") for name in VARIABLE.findall(file.read_text())}


def routes() -> set[str]:
    """Return the paths in the table of routes."""
    rows = re.findall(r"^\| `(/v3/.*?)` \|(.*)", (ROOT / "docs/reference/http-api.md").read_text(), re.MULTILINE)
    return {prefix + rest for prefix, cell in rows for rest in ["", *re.findall(r"`(.*?)`", cell)]}


def library() -> Iterator[str]:
    """Yield the classes of the Raft library, and their members."""
    manual = code_words((ROOT / "raft/README.md").read_text())
    for path in [*(f"raft.{name}" for name in manual.intersection(raft.__all__)), SIMULATED_CLUSTER]:
        cls = pkgutil.resolve_name(path)
        yield path + parameters(cls.__init__, manual)
        for name in manual.intersection(dir(cls)):
            if not name.startswith("_"):
                yield f"{path}.{name}{parameters(getattr(cls, name), manual)}"


def parameters(function: object, manual: set[str]) -> str:
    """Return a text such as "(command, timeout)", or "" for anything but a function."""
    if not inspect.isfunction(function):
        return ""
    return f"({', '.join(name for name in list(inspect.signature(function).parameters)[1:] if name in manual)})"


if __name__ == "__main__":
    FILE.write_text(text())
