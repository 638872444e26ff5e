"""Helpers that build typer options: for settings, for durations and for --version."""

from inspect import Parameter
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from kvstore.common.durations import parse_seconds
from kvstore.version import VERSION, is_compiled

if TYPE_CHECKING:
    from kvstore.settings.values import Setting  # not part of the client package


def option(setting: Setting, *more_names: str, of: type = str) -> Parameter:
    """Build the typer option for a setting.

    An omitted option is None, so that the environment or a file can supply the value.

    `more_names` are other names of the option, such as "-w". `of` is the type of the option's value.
    """
    kind, _, choices = setting.kind.partition("choice:")
    help_text = setting.help
    if choices:
        help_text += f" One of {choices.replace('|', ', ')}."
    if setting.default and of is not bool:
        help_text += f" Default: {setting.default}"

    if of is bool:
        kind = "bool"
    elif choices:
        kind = "choice"
    info = typer.Option(
        f"--{setting.flag}",
        *more_names,
        metavar=f"<{kind}>",
        help=help_text,
        hidden=setting.accepts is not None or setting.ignored,
        rich_help_panel=setting.panel,
        show_default=False,
    )
    name = setting.flag.replace("-", "_")
    return Parameter(name, Parameter.KEYWORD_ONLY, default=None, annotation=Annotated[of | None, info])


def duration_option(help_text: str) -> Any:
    """Build a typer option for a duration. It accepts seconds or a number with a unit, and yields float seconds."""
    return typer.Option(parser=_seconds, metavar="DURATION", help=help_text)


def _seconds(text: str) -> float:
    try:
        return parse_seconds(str(text))
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None


def _print_version(ctx: typer.Context, is_requested: bool) -> None:
    if is_requested:
        build = " (compiled)" if is_compiled() else ""
        typer.echo(f"{ctx.info_name} {VERSION}{build}")
        raise typer.Exit


VERSION_OPTION: Final = Parameter(
    "version",
    Parameter.KEYWORD_ONLY,
    default=False,
    annotation=Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version and exit.")
    ],
)
