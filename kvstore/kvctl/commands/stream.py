"""`kvctl stream`, which appends to and reads event streams."""

from typing import Annotated

import typer

from kvstore.kvctl.arguments import value_bytes
from kvstore.kvctl.context import NoFields, SimpleOrJson
from kvstore.kvctl.formats import base64_text, text_of
from kvstore.kvctl.tables import open_table

Stream = Annotated[str, typer.Argument(help="The name of the stream, which is the prefix of its keys.")]


async def stream_append(
    context: SimpleOrJson,
    stream: Stream,
    events: Annotated[
        list[str] | None, typer.Argument(help="The events. One event is read from stdin if omitted or -.")
    ] = None,
    expected: Annotated[
        int | None, typer.Option(min=0, help="Append only if this is the number of the stream's last event.")
    ] = None,
) -> None:
    """Append events to a stream atomically, and print the number of the last one.

    To commit them with other writes, use the operation `append` of `kvctl txn`.

    Examples:

    kvctl stream append accounts/7 opened "100 in"

    kvctl stream append accounts/7 "30 out" --expected 2
    """
    version = await context.client.append(stream, *map(value_bytes, events or ["-"]), expected=expected)
    context.show({"version": version}, str(version))


async def stream_read(
    context: NoFields,
    stream: Stream,
    after: Annotated[int, typer.Option(min=0, help="Print only the events with higher numbers.")] = 0,
    limit: Annotated[int, typer.Option(min=0, help="Print at most this many events. 0 means all.")] = 0,
) -> None:
    """Print the events of a stream in order, each with its number.

    Example:

    kvctl stream read accounts/7 --after 2
    """
    with open_table(context, ("NUMBER", "VALUE")) as add_row:
        async for event in context.client.read_stream(stream, after=after, limit=limit):
            if context.is_for_people:
                add_row((event.number, text_of(event.value)))
            else:
                document = {"number": event.number, "revision": event.revision, "value": base64_text(event.value)}
                context.show(document, f"{event.number}\t{text_of(event.value)}")
