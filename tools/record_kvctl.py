"""Generates docs/reference/kvctl.md from the help texts: `python -m tools.record_kvctl`. A test keeps it current."""

import inspect
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import typer

from kvstore.kvctl.main import build
from kvstore.kvctl.settings import OPTIONS
from tools.pages import filled

PAGE: Final = Path(__file__).parents[1] / "docs/reference/kvctl.md"
EXAMPLE: Final = re.compile(r"(kvctl|kvstore|printf|source|sqlite3|make|KVSTORE_\w+=\S*) \S")
CODE: Final = re.compile(r"(`[^`]*`)")


def markdown(text: str) -> str:
    """Escape the characters that Markdown would interpret, except inside code spans."""
    parts = CODE.split(text)
    parts[::2] = [re.sub(r"[*|\[]", r"\\\g<0>", part).replace("<", "&lt;") for part in parts[::2]]
    return "".join(parts)


def description(text: str) -> Iterator[str]:
    """Yield the paragraphs of a help text. Examples become `text` blocks, which tests/project/docs does not run."""
    examples: list[str] = []
    for paragraph in [*re.sub(r"\[/?bold\]", "", inspect.cleandoc(text)).split("\n\n"), ""]:
        if EXAMPLE.match(paragraph):
            examples.append(paragraph.replace("\n", " \\\n  "))
            continue
        if examples:
            yield "\n".join(["```text", *examples, "```"])
            examples = []
        if paragraph:
            yield textwrap.fill(markdown(paragraph), 120, break_on_hyphens=False, break_long_words=False)


def table(parameters: list[Any], context: typer.Context) -> Iterator[str]:
    records = filter(None, (parameter.get_help_record(context) for parameter in parameters))
    rows = ["| `{}` | {} |".format(names.replace("|", " or "), markdown(text)) for names, text in records]
    if rows:
        yield "\n".join(["| argument or option | description |", "|---|---|", *rows])


def is_global(parameter: Any) -> bool:
    return parameter.opts[0].startswith("--") and parameter.opts[0].removeprefix("--") in OPTIONS


def section(path: str, command: Any) -> Iterator[str]:
    """Yield the paragraphs for a subcommand or a group, followed by those for the group's subcommands."""
    context = typer.Context(command)
    yield f"{'#' * len(path.split())} {path}"
    yield from description(command.help)
    yield from table([parameter for parameter in command.params if not is_global(parameter)], context)
    yield from subcommands(path, command)


def subcommands(path: str, group: Any) -> Iterator[str]:
    for name in getattr(group, "commands", ()):
        command = group.get_command(None, name)
        if not command.hidden:
            yield from section(f"{path} {name}", command)


def page() -> str:
    """Return the page with its generated part brought up to date."""
    root = build()
    options = table([parameter for parameter in root.params if is_global(parameter)], typer.Context(root))
    return filled(PAGE, "kvctl", "\n" + "\n\n".join([*options, *subcommands("kvctl", root)]) + "\n")


if __name__ == "__main__":
    PAGE.write_text(page())
