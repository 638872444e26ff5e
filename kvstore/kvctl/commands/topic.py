"""`kvctl topic`, and the output format of messages."""

import os
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvstore.client.types import Change, Message
from kvstore.common.durations import parse_duration
from kvstore.common.queues.topics import foreign_syntax, topic_key
from kvstore.kvctl.arguments import Headers, parse_headers, value_bytes
from kvstore.kvctl.changes import Partial, from_arguments, iso_time, point_option
from kvstore.kvctl.commands.access.quota import BYTES_MAX, byte_limit
from kvstore.kvctl.context import NoFields, SimpleOrJson
from kvstore.kvctl.failures import as_usage, usage
from kvstore.kvctl.formats import base64_text, duration, escaped, flush, present, say, size, text_of
from kvstore.kvctl.tables import show_table

if TYPE_CHECKING:
    from kvstore.client import TopicLimits


async def topic_list(context: NoFields) -> None:
    """List all topics that have messages."""
    names = await context.client.topics()
    if context.is_for_people:
        show_table(context, ("TOPIC",), [(name,) for name in names])
    else:
        context.show(names, *map(escaped, names))


async def topic_publish(
    context: SimpleOrJson,
    topic: Annotated[
        str,
        typer.Argument(
            metavar="TOPIC[/KEY]",
            help="The topic and an optional key. Messages with the same key are consumed in order.",
        ),
    ],
    value: Annotated[str | None, typer.Argument(help="The message. Read from stdin if omitted or -.")] = None,
    header: Headers = None,
    id_: Annotated[
        str, typer.Option("--id", help="Idempotency key: another message with this ID within ten minutes is dropped.")
    ] = "",
    expected: Annotated[
        int | None, typer.Option(min=0, help="Publish only if the key has had exactly this many messages.")
    ] = None,
) -> None:
    """Publish a message, and print its revision.

    Examples:

    kvctl topic publish orders/ann "a cat"

    kvctl topic publish orders --header type=json --id order-7 < order.json
    """
    headers = parse_headers("topic publish", header)
    name, _, key = topic.partition("/")
    with as_usage("topic publish: "):
        client = context.client
        data = value_bytes(value)
        result = await client.publish(name, data, key=os.fsencode(key), headers=headers, id=id_, expected=expected)
    if result.repeated and not context.is_json:
        say(f"nothing was published, because the message of revision {result.revision} has the same ID")
    context.show({"revision": result.revision, "repeated": result.repeated}, str(result.revision))


async def topic_follow(
    context: SimpleOrJson,
    topic: Annotated[str, typer.Argument(help="The name of the topic.")],
    from_: Annotated[str, point_option("--from", "First print the messages since this point")] = "",
    partial: Partial = False,
) -> None:
    """Print new messages on a topic, until Ctrl-C.

    Examples:

    kvctl topic follow orders

    kvctl topic follow orders --from "10m ago" -w json
    """
    with as_usage("topic follow: "):
        topic_prefix = topic_key(topic)
    # The name looks like another system's wildcard pattern. Accept it only if a topic really has this name.
    if foreign_syntax(topic):
        messages = await context.client.get(topic_prefix, prefix=True, limit=1, keys_only=True)
        if not messages.kvs:
            raise usage(f"topic follow: there is no topic {topic!r}, and this command does not take patterns")

    start = from_arguments(from_)
    if not start:
        # Without --from, start after the current revision. This read only serves to learn that revision.
        current = await context.client.get(topic_prefix)
        start = {"from_revision": current.header.revision + 1}
    async for item in context.client.follow(topic_prefix, prefix=True, **start, only="PUT", partial=partial):
        if isinstance(item, Change):
            message = Message.of(item)
            context.show(message_json(message), message_line(message))
            flush()


async def topic_limit(
    context: NoFields,
    topic: Annotated[str, typer.Argument(help="The name of the topic. If omitted, all limits are printed.")] = "",
    max_age: Annotated[str | None, typer.Option(help="Age of the oldest message, such as 12h.")] = None,
    max_bytes: Annotated[str | None, typer.Option(help="Size of the messages, such as 500MB.")] = None,
    max_messages: Annotated[int | None, typer.Option(min=0, max=BYTES_MAX, help="Number of the messages.")] = None,
    keep_keys: Annotated[
        bool | None,
        typer.Option(
            "--keep-keys/--no-keep-keys", help="Never delete the topic's keys, so that --expected stays exact."
        ),
    ] = None,
) -> None:
    """Print or set the limits beyond which a topic drops its oldest messages, even unread ones.

    Limits that are not given stay unchanged, and 0 means no limit. Setting them requires root.

    Examples:

    kvctl topic limit clicks --max-age 12h --max-bytes 500MB

    kvctl topic limit
    """
    size_limit = byte_limit("topic limit", max_bytes)
    age = _parse_age(max_age)
    client = context.client
    if (age, size_limit, max_messages, keep_keys) == (None, None, None, None):
        quotas = await client.quotas()
        topics = [limits for limits in quotas.topics if not topic or limits.topic == topic]
    else:
        changed = await client.set_topic_limits(
            topic, max_age=age, max_bytes=size_limit, max_messages=max_messages, keep_keys=keep_keys
        )
        topics = [changed]
    if context.is_for_people:
        show_table(context, ("TOPIC", "MAX AGE", "MAX BYTES", "MAX MESSAGES", "KEEPS KEYS"), map(_limits_row, topics))
    else:
        context.show(list(map(_limits_json, topics)), *map(_limits_line, topics))


def _parse_age(text: str | None) -> float | None:
    if text is None:
        return None
    if text == "0":  # "no limit" needs no unit
        return 0.0
    try:
        return parse_duration(text)
    except ValueError:
        raise usage(f"topic limit: --max-age must be a duration such as 12h or 7d, not {text!r}") from None


def _limits_json(limits: TopicLimits) -> dict[str, Any]:
    fields = asdict(limits)
    if not limits.keep_keys:
        del fields["keep_keys"]  # scripts see this field only if it is set
    return fields


def _limits_row(limits: TopicLimits) -> tuple[object, ...]:
    age = duration(limits.max_age) if limits.max_age else "unlimited"
    size_limit = size(limits.max_bytes) if limits.max_bytes else "unlimited"
    return escaped(limits.topic), age, size_limit, limits.max_messages or "unlimited", limits.keep_keys


def _limits_line(limits: TopicLimits) -> str:
    topic, age, size_limit, messages, keeps_keys = _limits_row(limits)
    if keeps_keys:
        return f"{topic}: keeps its keys"
    return f"{topic}: age {age}, bytes {size_limit}, messages {messages}"


def message_row(message: Message) -> tuple[str, ...]:
    """Return a message's revision, time, key, value and headers."""
    headers = " ".join(f"{escaped(name)}={escaped(text)}" for name, text in message.headers.items())
    change = message.change
    return str(change.revision), iso_time(change.time_ns), text_of(message.key), text_of(message.value), headers


def message_line(message: Message) -> str:
    *columns, headers = message_row(message)
    if headers:
        columns.append(headers)
    return "\t".join(columns)


def message_json(message: Message) -> dict[str, Any]:
    """Return a message as JSON fields, with the key and value in base64."""
    return present(
        topic=message.topic,
        revision=message.change.revision,
        time=iso_time(message.change.time_ns),
        key=base64_text(message.key),
        value=base64_text(message.value),
        headers=message.headers or None,
    )
