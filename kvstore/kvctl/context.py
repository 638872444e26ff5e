"""The `Context` that each subcommand receives. The client and protobuf are imported only when they are needed."""

import asyncio
import getpass
import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeAlias

from kvstore.client.errors import ClientError, NotConnected, Unavailable
from kvstore.kvctl.formats import cell, joined, write, write_json, write_table
from kvstore.kvctl.settings import Settings, WriteOut

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.rpc import ChannelTls


# In gRPC's error details, this text precedes the reason why the last connection attempt failed.
_REASON_MARKER: Final = "last error: UNKNOWN: "


class Context:
    """One invocation of a subcommand: its settings, its clients, and output in the format that the user chose."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings

    @property
    def write_out(self) -> WriteOut:
        return self.settings.write_out

    @property
    def is_json(self) -> bool:
        return self.write_out is WriteOut.JSON

    @cached_property
    def is_for_people(self) -> bool:
        """Whether the output is meant for people: with `-w table`, or on a terminal if the user chose no format.

        Scripts may parse any other output, so its format must stay the same between releases.
        """
        if self.write_out is WriteOut.SIMPLE:
            return not self.settings.has_write_out and sys.stdout.isatty()
        return self.write_out is WriteOut.TABLE

    @property
    def tls(self) -> ChannelTls | None:
        from kvstore.rpc import ChannelTls

        settings = self.settings
        if not settings.asks_for_tls:
            return None
        if settings.cert is not None:
            with suppress(OSError):  # any prompt for a passphrase comes now, before the timeouts begin
                ChannelTls(cert_file=settings.cert, key_file=settings.key, verify=False).context()
        return ChannelTls(
            ca_file=settings.cacert,
            cert_file=settings.cert,
            key_file=settings.key,
            verify=not settings.insecure_skip_tls_verify,
        )

    @cached_property
    def client(self) -> Client:
        """The client for --endpoints. It is created on first use, and closed when the subcommand returns."""
        return self.new_client()

    async def aclose(self) -> None:
        if "client" in vars(self):  # the cached property has created the client
            await self.client.close()

    def new_client(self, endpoints: tuple[str, ...] | None = None) -> Client:
        # Importing Client from the package `kvstore.client` would load the modules of all its calls, which is slower.
        from kvstore.client.client import Client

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
        """The user's password. If it was not given, the first access prompts for it."""
        if self.settings.user and not self.settings.password:
            return getpass.getpass("Password: ")
        return self.settings.password

    async def reason(self, error: ClientError, *urls: str) -> str:
        """Return the error's message. If an endpoint was unavailable, probe the endpoints and add a diagnosis.

        urls: the endpoints to probe. Default: those of --endpoints.
        """
        if not isinstance(error, Unavailable):
            return str(error)  # that of a denial has the request's keys

        problems = await asyncio.gather(*map(self._diagnose, urls or self.settings.endpoints))
        diagnosis = joined("; ", *problems)
        if not diagnosis:
            return error.message
        if isinstance(error, NotConnected):
            return diagnosis
        return f"{error.message} ({diagnosis})"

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
            details: str = error.details() if hasattr(error, "details") else ""
            _, _, reason = details.partition(_REASON_MARKER)
            return reason  # empty if the member did respond
        finally:
            await channel.close(None)

    def show(self, document: Any, *lines: str) -> None:
        """Print the document with `-w json`, and the lines with any other format."""
        if self.is_json:
            write_json(document)
        else:
            for line in lines:
                write(line)

    def show_rows(self, document: Any, titles: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
        """Print as etcdctl does: the document with `-w json`, a table with `-w table`, and otherwise a line per row."""
        if self.write_out is WriteOut.TABLE:
            write_table(titles, rows)
        else:
            self.show(document, *(", ".join(map(cell, row)) for row in rows))


# Annotations for a subcommand's `context` parameter that restrict its output formats. Other formats are usage errors.
SimpleOrJson: TypeAlias = Annotated[Context, WriteOut.SIMPLE, WriteOut.JSON]
NoFields: TypeAlias = Annotated[Context, WriteOut.SIMPLE, WriteOut.JSON, WriteOut.TABLE]
NoTable: TypeAlias = Annotated[Context, WriteOut.SIMPLE, WriteOut.JSON, WriteOut.FIELDS]
