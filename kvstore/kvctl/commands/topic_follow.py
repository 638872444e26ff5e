from typing import Annotated

import typer

from kvstore.client.types import Change, Message
from kvstore.common.topics import topic_key
from kvstore.kvctl.failures import usage
from kvstore.kvctl.formats import flush, write, write_json
from kvstore.kvctl.history import point, when
from kvstore.kvctl.session import Session
from kvstore.kvctl.settings import WriteOut
from kvstore.kvctl.topics import message_json, message_line


async def topic_follow(
    session: Session,
    topic: Annotated[str, typer.Argument(help="The name of the topic.")],
    from_: Annotated[str, when("--from", "Print the messages since then first")] = "",
) -> None:
    """Print each new message of a topic, until Ctrl-C.

    Examples:

    kvctl topic follow orders

    kvctl topic follow orders --from "10m ago" -w json
    """
    session.simple_or_json("topic follow")
    try:
        key = topic_key(topic)
    except ValueError as error:
        raise usage(f"topic follow: {error}") from None
    async with session.client() as client:
        begin = point("from_", from_)
        if not begin:
            begin = {"from_revision": (await client.get(key)).header.revision + 1}
        async for news in client.follow(key, prefix=True, **begin, only="PUT"):
            if isinstance(news, Change):
                message = Message.of(news)
                if session.write_out is WriteOut.JSON:
                    write_json(message_json(message))
                else:
                    write(message_line(message))
                flush()
