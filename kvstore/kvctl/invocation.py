"""Runs a subcommand, and reports its failure.

`subcommand` turns `async def get(context, key, ...)` into a function for typer. It adds the global options, so that
they are accepted both before and after the subcommand.
"""

import asyncio
import inspect
import os
import sys
import warnings
from collections.abc import Awaitable, Callable, Iterator
from contextlib import aclosing, contextmanager
from typing import Any, Final, get_args

import typer

from kvstore.cli.options import VERSION_OPTION, option
from kvstore.client.errors import ClientError
from kvstore.kvctl.context import Context
from kvstore.kvctl.failures import ExitCode, Failure, explain, usage
from kvstore.kvctl.formats import escaped, say
from kvstore.kvctl.settings import OPTIONS, WriteOut, resolve
from kvstore.settings.values import Setting, SettingsError


def _global_parameter(setting: Setting) -> inspect.Parameter:
    short_names = ["-w"] if setting.flag == "write-out" else []
    parameter = option(setting, *short_names, of=bool if setting.kind == "bool" else str)
    # The trailing underscore avoids clashes with the subcommands' own parameters, such as `key`.
    return parameter.replace(name=f"{parameter.name}_")


GLOBAL_PARAMETERS: Final = {flag: _global_parameter(setting) for flag, setting in OPTIONS.items()}
_CONTEXT: Final = inspect.Parameter("ctx", inspect.Parameter.KEYWORD_ONLY, annotation=typer.Context)


def _set_parameters(function: Callable[..., None], parameters: list[inspect.Parameter]) -> None:
    """Set the signature that typer reads, for a function that takes **arguments."""
    # Keyword-only, so that a parameter without a default may follow one with a default.
    keywords = [parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY) for parameter in parameters]
    function.__signature__ = inspect.Signature(keywords)  # type: ignore[attr-defined]
    function.__annotations__ = {parameter.name: parameter.annotation for parameter in keywords}


def _pop_global_options(arguments: dict[str, Any]) -> dict[str, str]:
    """Remove the global options from `arguments`, and return those that were given, by flag."""
    options = {flag: arguments.pop(parameter.name) for flag, parameter in GLOBAL_PARAMETERS.items()}
    return {flag: str(value) for flag, value in options.items() if value is not None}


def root_options(ctx: typer.Context, **options: Any) -> None:
    """Store the global options that precede the subcommand."""
    ctx.obj = _pop_global_options(options)


_set_parameters(root_options, [_CONTEXT, VERSION_OPTION, *GLOBAL_PARAMETERS.values()])


def subcommand(path: str, function: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Wrap a subcommand's function for typer. `path` is the subcommand's full name, such as "lease grant"."""
    context_parameter, *own_parameters = inspect.signature(function, eval_str=True).parameters.values()
    # `Annotated[Context, WriteOut.SIMPLE, WriteOut.JSON]` allows those two formats. A plain `Context` allows all.
    listed_formats = get_args(context_parameter.annotation)[1:]
    formats = listed_formats or tuple(WriteOut)

    async def check_format_and_call(context: Context, **arguments: Any) -> None:
        if context.write_out not in formats:
            choices = f"{', '.join(formats[:-1])} or {formats[-1]}"
            raise usage(f"{path} does not support -w {context.write_out}; use -w {choices}")
        await function(context, **arguments)

    def run(ctx: typer.Context, **arguments: Any) -> None:
        leading_options = ctx.find_root().obj or {}  # stored by `root_options`
        options = leading_options | _pop_global_options(arguments)
        raise typer.Exit(run_reporting(check_format_and_call, options, arguments))

    _set_parameters(run, [_CONTEXT, *own_parameters, *GLOBAL_PARAMETERS.values()])
    run.__doc__ = function.__doc__
    run.__name__ = function.__name__
    return run


@contextmanager
def ungrouped() -> Iterator[None]:
    """Raise the first error of an ExceptionGroup, so that a task group's failure is reported like any other."""
    try:
        yield
    except BaseExceptionGroup as group:
        with ungrouped():
            raise group.exceptions[0] from None  # this error may be a group too


def run_reporting(
    function: Callable[..., Awaitable[None]], options: dict[str, str], arguments: dict[str, Any]
) -> ExitCode:
    """Run a subcommand. A failure is reported as one line on stderr and by the exit code."""

    async def main() -> None:
        context = Context(resolve(options, os.environ))
        try:
            with ungrouped():
                async with aclosing(context):
                    await function(context, **arguments)
        except ClientError as error:
            raise explain(error, await context.reason(error)) from None
        finally:  # the rows that were read come before an error
            sys.stdout.flush()

    try:
        with warnings.catch_warnings():
            # Print the client's warnings as kvctl's own, without Python's file name and line number.
            warnings.simplefilter("default", UserWarning)
            warnings.showwarning = lambda message, *_, **__: say(f"warning: {escaped(str(message))}")
            asyncio.run(main())
    except SettingsError as error:
        return report(usage(str(error)))
    except Failure as failure:
        return report(failure)
    except KeyboardInterrupt, asyncio.CancelledError:
        return ExitCode.INTERRUPTED
    except BrokenPipeError:
        # The reading process, such as `head`, has exited. Prevent the flush at exit from failing too.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return ExitCode.ERROR
    except (OSError, ValueError) as error:
        return report(Failure(str(error)))
    return ExitCode.OK


def report(failure: Failure) -> ExitCode:
    """Print the failure as one line on stderr, and return its exit code."""
    print("Error:", " ".join(str(failure).split()), file=sys.stderr)
    return failure.code
