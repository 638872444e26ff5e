"""Formats `--help` to fit any terminal without truncating flag names.

typer's own tables shorten long names to fit 80 columns, which makes them impossible to copy.
"""

from difflib import get_close_matches
from typing import Any, Final

import typer
from typer.core import TyperCommand, TyperGroup

from kvstore.cli.conversion import skip_needless_conversions

# Placeholder characters that stop the formatter from wrapping at hyphens and from counting markup in the line width.
PLACEHOLDERS: Final = {"-": "\ue000", "[bold]": "\ue001", "[/bold]": "\ue002"}
# After wrapping, the placeholders become a hyphen and the terminal's codes that turn bold on and off.
PLACEHOLDERS_TO_OUTPUT: Final = str.maketrans({"\ue000": "-", "\ue001": "\033[1m", "\ue002": "\033[0m"})
NAMES_WIDTH_MAX: Final = 30  # the width of the left column; longer names get a line of their own
SUMMARY_LENGTH_MAX: Final = 1000  # so high that no subcommand's summary is truncated
_USAGE_ERROR: Final = 2  # the exit code
_TYPO_SIMILARITY: Final = 0.75  # that of two swapped letters among four


class _HelpMixin:
    def format_help(self, ctx: Any, formatter: Any) -> None:
        _write_help(self, ctx, formatter)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse without repeating a key in PEM, which looks like an unknown option."""
        skip_needless_conversions(self, ctx)
        try:
            rest: list[str] = super().parse_args(ctx, args)  # type: ignore[misc]
        except Exception as error:  # typer does not export its error for an unknown option
            if getattr(error, "option_name", "").startswith("-----"):
                ctx.fail("an argument is PEM text, which may be a secret; give a file's path, or put -- before a value")
            raise
        return rest


class Command(_HelpMixin, TyperCommand):
    """A command with this module's help."""


class Group(_HelpMixin, TyperGroup):
    """A group of commands with this module's help, which it also prints if it gets no arguments."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if not args and not ctx.resilient_parsing:
            # typer's `no_args_is_help` relies on its own formatter to print the help.
            typer.echo(ctx.get_help(), err=True)
            raise typer.Exit(_USAGE_ERROR)
        return super().parse_args(ctx, args)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Suggest a command only for a typo. typer would also offer `backup create FILE` for `backup restore FILE`."""
        self.suggest_commands = bool(get_close_matches(args[0], self.commands, cutoff=_TYPO_SIMILARITY))
        return super().resolve_command(ctx, args)


def _write_help(command: Any, ctx: Any, formatter: Any) -> None:
    command.format_usage(ctx, formatter)
    _write_text(formatter, command.help)
    for title, rows in _sections(command, ctx).items():
        with formatter.section(f"[bold]{title}[/bold]"):
            formatter.write_dl([(names, _with_placeholders(text)) for names, text in rows], col_max=NAMES_WIDTH_MAX)
    _write_text(formatter, command.epilog)
    # The section titles still have their markup, so convert the whole text once more.
    text = _with_placeholders("".join(formatter.buffer))
    formatter.buffer[:] = [text.translate(PLACEHOLDERS_TO_OUTPUT)]


def _sections(command: Any, ctx: Any) -> dict[str, list[tuple[str, str]]]:
    """Return the (name, help text) rows of each section, by section title."""
    sections: dict[str, list[tuple[str, str]]] = {}
    for parameter in command.get_params(ctx):
        record = parameter.get_help_record(ctx)  # None for a hidden parameter
        if record is not None:
            title = "Arguments" if parameter.param_type_name == "argument" else "Options"
            sections.setdefault(parameter.rich_help_panel or title, []).append(record)

    if hasattr(command, "list_commands"):
        sections["Commands"] = []
        for name in command.list_commands(ctx):
            subcommand = command.get_command(ctx, name)
            if subcommand and not subcommand.hidden:
                sections["Commands"].append((name, subcommand.get_short_help_str(SUMMARY_LENGTH_MAX)))
    return sections


def _write_text(formatter: Any, text: str | None) -> None:
    for paragraph in (text or "").split("\n\n"):
        if paragraph.strip():
            formatter.write_paragraph()
            formatter.write_text(_with_placeholders(paragraph))


def _with_placeholders(text: str) -> str:
    for shown, placeholder in PLACEHOLDERS.items():
        text = text.replace(shown, placeholder)
    return text
