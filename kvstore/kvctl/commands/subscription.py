"""`kvctl subscription`: manage consumer groups and ordered subscriptions, and their dead letters.

A subscription consumes a topic, or the changes to a range of keys. A consumer group shares the messages among its
consumers, while an ordered subscription has one active consumer. A dead letter is stored as a failed task, so the
client's task calls retry and discard it.
"""

import math
import os
from collections import Counter
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from kvstore.cli.options import duration_option
from kvstore.client.errors import NotFound, PreconditionFailed
from kvstore.kvctl.arguments import Prefix
from kvstore.kvctl.changes import from_arguments, point_option
from kvstore.kvctl.commands.task.output import last_line, record_json
from kvstore.kvctl.commands.topic import message_json, message_line, message_row
from kvstore.kvctl.context import Context, NoFields, SimpleOrJson
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import escaped, present, text_of, write, write_json
from kvstore.kvctl.tables import open_table, show_table

if TYPE_CHECKING:
    from kvstore.client.consumer import DeadLetter
    from kvstore.client.tasks import SubscriptionInfo


TITLES: Final = (
    "NAME",
    "READS",
    "WAITING",
    "DELAYED",
    "RUNNING",
    "DEAD-LETTERED",
    "CONSUMERS",
    "KIND",
    "ACTIVE",
    "GAP",
)
DEAD_LETTER_TITLES: Final = ("ID", "REVISION", "TIME", "KEY", "VALUE", "HEADERS", "ERROR")
_NAMES_FOR_SCRIPTS: Final = {"dead_letters": "parked", "consumers": "readers"}

Name = Annotated[str, typer.Argument(help="The name of the subscription.")]


async def subscription_list(context: Context) -> None:
    """List the consumer groups and ordered subscriptions, with their backlog.

    The consumers include those on standby. Output for scripts calls them "readers", and the dead letters "parked".

    Examples:

    kvctl subscription list -w table
    """
    subscriptions = await context.client.tasks.subscriptions()
    if context.is_for_people:
        show_table(context, TITLES, map(_row, subscriptions))
        return
    for subscription in subscriptions:
        document = {_NAMES_FOR_SCRIPTS.get(name, name): value for name, value in record_json(subscription).items()}
        context.show(document, _line(subscription))


def _line(subscription: SubscriptionInfo) -> str:
    """Return the line for scripts, which has the words "readers" and "parked"."""
    counts = (
        f"{_backlog_text(subscription)} waiting",
        f"{subscription.delayed} delayed",
        f"{subscription.running} running",
        f"{subscription.dead_letters} parked",
        f"{subscription.consumers} readers of {_source_text(subscription)}",
    )
    line = f"{escaped(subscription.name)}: {', '.join(counts)}"

    if subscription.is_ordered:
        line += f"; ordered, at revision {subscription.revision}"
        if subscription.active_consumer:
            line += f", read by {escaped(subscription.active_consumer)}"
    if subscription.missed_revision:
        line += f"; some messages were pruned before revision {subscription.missed_revision}"
    return line


def _row(subscription: SubscriptionInfo) -> tuple[object, ...]:
    return (
        escaped(subscription.name),
        _source_text(subscription),
        _backlog_text(subscription),
        subscription.delayed,
        subscription.running,
        subscription.dead_letters,
        subscription.consumers,
        "ordered" if subscription.is_ordered else "group",
        escaped(subscription.active_consumer),
        f"before revision {subscription.missed_revision}" if subscription.missed_revision else "",
    )


def _source_text(subscription: SubscriptionInfo) -> str:
    """Describe what the subscription consumes: a topic, a range of keys or one key."""
    if _has_unknown_keys(subscription):
        return "unknown keys"
    if subscription.topic:
        return escaped(subscription.topic)
    if subscription.range_end:
        return f"{text_of(subscription.key)}..{text_of(subscription.range_end)}"
    return text_of(subscription.key)


def _backlog_text(subscription: SubscriptionInfo) -> str:
    if _has_unknown_keys(subscription):
        return "?"
    if subscription.has_more:  # the member stopped counting early
        return f"{subscription.waiting}+"
    return str(subscription.waiting)


def _has_unknown_keys(subscription: SubscriptionInfo) -> bool:
    """Return whether the member did not report which keys the subscription consumes.

    That happens if the subscription is not registered, or if the user may not read its keys.
    """
    return subscription.is_ordered and not subscription.key


async def subscription_set(
    context: SimpleOrJson,
    name: Name,
    key: Annotated[str, typer.Argument(help="Consume the changes to this key.", show_default=False)] = "",
    prefix: Prefix = False,
    topic: Annotated[str, typer.Option(help="Consume this topic, or all topics that match a pattern with *.")] = "",
    from_: Annotated[str, point_option("--from", "Start with the messages since this point")] = "",
    only_new: Annotated[bool, typer.Option("--only-new", help="Start with the next new message.")] = False,
    retries: Annotated[
        int | None,
        typer.Option(
            min=0,
            max=2**32 - 1,
            help="Number of retries before a message is dead-lettered. "
            "A new group has 3, and a new ordered subscription has no limit.",
        ),
    ] = None,
    unlimited_retries: Annotated[
        bool, typer.Option("--unlimited-retries", help="Remove the limit on retries, so that no message is skipped.")
    ] = False,
    backoff: Annotated[
        float | None, duration_option("Delay before the first retry, at first 1s. It doubles with each retry.")
    ] = None,
    run_timeout: Annotated[
        float | None, duration_option("How long a handler may take for a message, such as 30s. 0 means no limit.")
    ] = None,
    ordered: Annotated[
        bool, typer.Option("--ordered", help="Create an ordered subscription instead of a consumer group.")
    ] = False,
) -> None:
    """Create, change or seek a subscription.

    Whatever is not given stays as it is. A new subscription needs a KEY or --topic, and starts at the first message.

    --from and --only-new seek: each message from there on is delivered once, also to running consumers.

    Examples:

    kvctl subscription set mail --topic orders

    kvctl subscription set mail --from "2h ago"

    kvctl subscription set balances --topic "payments.*" --ordered --retries 5

    kvctl subscription set search config/ --prefix --only-new
    """
    is_prefix_without_key = prefix and not key
    has_two_sources = key and topic
    if is_prefix_without_key or has_two_sources:
        raise usage("subscription set: give either a KEY or --topic")
    if unlimited_retries and retries is not None:
        raise usage("subscription set: give either --retries or --unlimited-retries")
    if from_ and only_new:
        raise usage("subscription set: give either --from or --only-new")

    start: dict[str, Any] = from_arguments(from_)
    try:
        await context.client.set_subscription(
            name,
            os.fsencode(key),
            ordered=ordered,
            prefix=prefix,
            topic=topic,
            **start,
            only_new=only_new,
            retries=math.inf if unlimited_retries else retries,
            backoff=backoff,
            run_timeout=run_timeout,
        )
    except NotFound:
        raise usage(f"subscription set: give either a KEY or --topic, since {name!r} has none yet") from None


async def subscription_dead_letters(
    context: NoFields,
    name: Name,
    ids: Annotated[
        list[str] | None, typer.Argument(metavar="[ID]...", help="Select only these dead letters.", show_default=False)
    ] = None,
    retry: Annotated[bool, typer.Option("--retry", help="Redeliver the selected messages.")] = False,
    discard: Annotated[bool, typer.Option("--discard", help="Discard the selected messages.")] = False,
) -> None:
    """List, retry or discard the dead letters of a subscription.

    A message is dead-lettered when it has used up its retries. It stays until it is retried or discarded.

    Examples:

    kvctl subscription dead-letters mail

    kvctl subscription dead-letters mail --retry
    """
    if retry and discard:
        raise usage("subscription dead-letters: give either --retry or --discard")

    skipped: Counter[str] = Counter()  # the number of refused retries, by reason
    with open_table(context, DEAD_LETTER_TITLES) as add_row:
        async for letter in context.client.dead_letters(name, *(ids or ())):
            if context.is_for_people:
                add_row(_dead_letter_row(letter))
            else:
                _print_dead_letter(context, letter)
            if retry:
                try:
                    await context.client.tasks.retry(letter.id)
                except PreconditionFailed as error:
                    skipped[error.message] += 1
            elif discard:
                await context.client.tasks.dismiss(letter.id, if_state="failed")  # unless it has been retried

    if skipped:
        raise Failure("; ".join(f"skipped {number}: {reason}" for reason, number in skipped.items()))


def _dead_letter_row(letter: DeadLetter) -> tuple[str, ...]:
    # If retention has pruned the message, only its key is known.
    content = message_row(letter.message) if letter.message else ("", "", text_of(letter.key), "", "")
    return letter.id, *content, last_line(letter.error)


def _print_dead_letter(context: Context, letter: DeadLetter) -> None:
    if context.is_json:
        document = present(id=letter.id, error=letter.error, attempts=letter.attempts)
        if letter.message:
            document |= message_json(letter.message)
        write_json(document)
    else:
        content = message_line(letter.message) if letter.message else text_of(letter.key)
        write(f"{escaped(letter.id)}\t{content}\t{escaped(last_line(letter.error))}")


async def subscription_delete(context: SimpleOrJson, name: Name) -> None:
    """Delete a subscription with its offset and dead letters. The messages remain in their topic."""
    await context.client.tasks.delete_subscription(name)
