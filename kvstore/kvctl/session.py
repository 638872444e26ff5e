"""What all subcommands share: the global options, the client, output, and error reporting.

`subcommand` turns `async def get(session, key, ...)` into a function for typer. It adds the global options, so that
they are accepted both before and after the subcommand. grpc and protobuf are imported only when a client is needed.
"""

import asyncio
import getpass
import inspect
import os
import sys
import warnings
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing, contextmanager
from functools import cached_property
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeAlias, get_args

import typer

from kvstore.cli.options import VERSION_OPTION, option
from kvstore.cli.process import load_structlog
from kvstore.client.errors import ClientError, NotConnected, Unavailable
from kvstore.kvctl.failures import ExitCode, Failure, explain, usage
from kvstore.kvctl.formats import cell, escaped, say, write, write_json, write_table
from kvstore.kvctl.settings import OPTIONS, Settings, WriteOut, resolve
from kvstore.settings.values import SettingsError

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.rpc import ChannelTls


GLOBAL_PARAMETERS: Final = {
    # The trailing underscore avoids clashes with the subcommands' own parameters, such as `key`.
    flag: option(setting, *(["-w"] if flag == "write-out" else []), of=bool if setting.kind == "bool" else str).replace(
        name=f"{flag.replace('-', '_')}_"
    )
    for flag, setting in OPTIONS.items()
}
_CONTEXT: Final = inspect.Parameter("ctx", inspect.Parameter.KEYWORD_ONLY, annotation=typer.Context)
# In gRPC's error details, this text precedes the reason why the last connection attempt failed.
_REASON: Final = "last error: UNKNOWN: "


def _set_parameters(function: Callable[..., None], parameters: list[inspect.Parameter]) -> None:
    """Set the signature that typer reads, for a function that takes **arguments."""
    # Keyword-only, so that a parameter without a default may follow one with a default.
    keywords = [parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY) for parameter in parameters]
    function.__signature__ = inspect.Signature(keywords)  # type: ignore[attr-defined]
    function.__annotations__ = {parameter.name: parameter.annotation for parameter in keywords}


def _pop_global_options(arguments: dict[str, Any]) -> dict[str, str]:
    """Remove the global options from `arguments`, and return those that were given, by flag."""
    found = {flag: arguments.pop(parameter.name) for flag, parameter in GLOBAL_PARAMETERS.items()}
    return {flag: str(value) for flag, value in found.items() if value is not None}


def root_options(ctx: typer.Context, **given: Any) -> None:
    """Store the global options that precede the subcommand."""
    ctx.obj = _pop_global_options(given)


_set_parameters(root_options, [_CONTEXT, VERSION_OPTION, *GLOBAL_PARAMETERS.values()])


class Session:
    """One invocation of a subcommand: its settings, its clients, and output in the format that the user chose."""

    def __init__(self, settings: Settings, name: str = "") -> None:
        self.settings = settings
        self.name = name  # the last word of the subcommand as the user typed it, which may be an alias

    @property
    def write_out(self) -> WriteOut:
        return self.settings.write_out

    @property
    def is_json(self) -> bool:
        return self.write_out is WriteOut.JSON

    @property
    def is_for_people(self) -> bool:
        """Whether the output is a table or goes to a terminal. Scripts parse any other output, so it never changes."""
        return self.write_out is WriteOut.TABLE or (self.write_out is WriteOut.SIMPLE and sys.stdout.isatty())

    @property
    def tls(self) -> "ChannelTls | None":
        from kvstore.rpc import ChannelTls

        settings = self.settings
        if not settings.asks_for_tls:
            return None
        return ChannelTls(
            ca_file=settings.cacert,
            cert_file=settings.cert,
            key_file=settings.key,
            verify=not settings.insecure_skip_tls_verify,
        )

    @cached_property
    def client(self) -> "Client":
        """The client for --endpoints. It is created on first use, and closed when the subcommand returns."""
        return self.new_client()

    async def aclose(self) -> None:
        if "client" in vars(self):
            await self.client.close()

    def new_client(self, endpoints: tuple[str, ...] | None = None) -> "Client":
        load_structlog()
        from kvstore.client import Client

        settings = self.settings
        return Client(
            endpoints or settings.endpoints,
            timeout=settings.command_timeout,
            dial_timeout=settings.dial_timeout,
            tls=self.tls,
            user=settings.user,
            password=self.password,
            token_file=settings.token_file or "",
        )

    @cached_property
    def password(self) -> str:
        return self.settings.password or (getpass.getpass("Password: ") if self.settings.user else "")

    async def reason(self, error: ClientError, *urls: str) -> str:
        """Return the error's message, with a diagnosis if an endpoint was unavailable."""
        if not isinstance(error, Unavailable):
            return error.message
        found = "; ".join(filter(None, await asyncio.gather(*map(self._diagnose, urls or self.settings.endpoints))))
        if found and isinstance(error, NotConnected):
            return found
        return f"{error.message} ({found})" if found else error.message

    async def _diagnose(self, url: str) -> str:
        """Return what is wrong with an endpoint, or "".

        This uses the status request, which a member serves even without a leader.
        """
        from kvstore.pb.rpc_pb2 import StatusRequest
        from kvstore.pb.rpc_pb2_grpc import MaintenanceStub
        from kvstore.rpc import ChannelOptions, make_channel

        channel = make_channel(url, ChannelOptions(tls=self.tls))
        try:
            async with asyncio.timeout(self.settings.dial_timeout):
                status = await MaintenanceStub(channel).Status(StatusRequest())
            return "" if status.leader else f"{url} has no leader"
        except TimeoutError:
            return f"{url} does not respond"
        except Exception as error:  # a gRPC error, whose class kvctl does not import
            details: str = getattr(error, "details", str)()
            return details.partition(_REASON)[2]  # empty if the member did respond
        finally:
            await channel.close(None)

    def show(self, document: Any, *lines: str) -> None:
        """Print the document with `-w json`, and the lines with any other format."""
        if self.is_json:
            write_json(document)
        else:
            for line in lines:
                write(line)

    def show_rows(
        self, document: Any, titles: Sequence[str], rows: Iterable[Sequence[object]], separator: str = ", "
    ) -> None:
        """Print the document with `-w json`, a table with `-w table`, and otherwise one line for each row."""
        if self.write_out is WriteOut.TABLE:
            write_table(titles, rows)
        else:
            self.show(document, *(separator.join(map(cell, row)) for row in rows))


# Annotations for a subcommand's `session` parameter that restrict its output formats. Other formats are usage errors.
SimpleOrJson: TypeAlias = Annotated[Session, WriteOut.SIMPLE, WriteOut.JSON]
NoFields: TypeAlias = Annotated[Session, WriteOut.SIMPLE, WriteOut.JSON, WriteOut.TABLE]
NoTable: TypeAlias = Annotated[Session, WriteOut.SIMPLE, WriteOut.JSON, WriteOut.FIELDS]


def subcommand(path: str, function: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    first, *own = inspect.signature(function, eval_str=True).parameters.values()
    formats = get_args(first.annotation)[1:] or tuple(WriteOut)

    async def checked(session: Session, **arguments: Any) -> None:
        if session.write_out not in formats:
            choices = f"{', '.join(formats[:-1])} or {formats[-1]}"
            raise usage(f"{path} does not support -w {session.write_out}; use -w {choices}")
        await function(session, **arguments)

    def run(ctx: typer.Context, **arguments: Any) -> None:
        given = (ctx.find_root().obj or {}) | _pop_global_options(arguments)
        raise typer.Exit(run_reporting(checked, ctx.info_name or "", given, arguments))

    _set_parameters(run, [_CONTEXT, *own, *GLOBAL_PARAMETERS.values()])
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
            raise group.exceptions[0] from None


def run_reporting(
    function: Callable[..., Awaitable[None]], name: str, given: dict[str, str], arguments: dict[str, Any]
) -> ExitCode:
    """Run a subcommand. A failure is reported as one line on stderr and by the exit code."""

    async def main() -> None:
        try:
            session = Session(resolve(given, os.environ), name)
            try:
                with ungrouped():
                    async with aclosing(session):
                        await function(session, **arguments)
            except ClientError as error:
                raise explain(error, await session.reason(error)) from None
        except SettingsError as error:
            raise usage(str(error)) from None
        sys.stdout.flush()

    try:
        with warnings.catch_warnings():
            warnings.simplefilter("default", UserWarning)
            warnings.showwarning = lambda message, *_, **__: say(f"warning: {escaped(str(message))}")
            asyncio.run(main())
    except Failure as failure:
        return report(failure)
    except (KeyboardInterrupt, asyncio.CancelledError):
        return ExitCode.INTERRUPTED
    except BrokenPipeError:
        # The reading process, such as `head`, has exited. Prevent the flush at exit from failing too.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return ExitCode.ERROR
    except (OSError, ValueError) as error:
        return report(Failure(str(error)))
    return ExitCode.OK


def report(failure: Failure) -> ExitCode:
    print("Error:", " ".join(str(failure).split()), file=sys.stderr)
    return failure.code
