"""Tests that saving typer's conversions changes no value and accepts no invalid one."""

from pathlib import Path
from typing import Annotated

import pytest
import typer
from typer.testing import CliRunner

from kvstore.cli.help import Command


def run(*words: str) -> tuple[int, str]:
    app = typer.Typer()

    @app.command(cls=Command)
    def show(
        level: Annotated[str | None, typer.Option(parser=str.lower)] = None,
        folder: Annotated[Path | None, typer.Option(parser=lambda text: Path(text, "inside"))] = None,
        count: Annotated[int, typer.Option(min=1)] = 1,
    ) -> None:
        print(level, folder, count)

    result = CliRunner().invoke(app, words)
    return result.exit_code, result.stdout


@pytest.mark.parametrize(
    ("word", "outcome"),
    [
        ("--level=WARN", (0, "warn None 1\n")),
        ("--folder=a", (0, "None a/inside 1\n")),
        ("--count=2", (0, "None None 2\n")),
        ("--count=0", (2, "")),
    ],
)
def test_parsers_and_limits_of_options_apply(word: str, outcome: tuple[int, str]) -> None:
    assert run(word) == outcome
