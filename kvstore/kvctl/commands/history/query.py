"""The subcommands that query the history: `kvctl history`, `log`, `state`, `diff` and `follow`.

A point is a revision or a time. Data goes to stdout with `write`, and remarks go to stderr with `say`.
"""

import re
from typing import TYPE_CHECKING, Annotated

import typer

from kvstore.client.types import Change
from kvstore.kvctl.arguments import Prefix
from kvstore.kvctl.changes import (
    Key,
    Only,
    Partial,
    User,
    at_arguments,
    change_type,
    from_arguments,
    point_option,
    print_change,
    print_changes,
    readable_key_arguments,
    revision_text,
    to_arguments,
)
from kvstore.kvctl.context import Context, NoTable, SimpleOrJson
from kvstore.kvctl.failures import usage
from kvstore.kvctl.formats import flush, present, say, text_of, write, write_json
from kvstore.kvctl.printers import KV_TITLES, kv_json, kv_row, value_text, write_kv_fields
from kvstore.kvctl.settings import WriteOut
from kvstore.kvctl.tables import open_table

if TYPE_CHECKING:
    from kvstore.client.history import Difference


async def history(
    context: Context,
    key: Key = "",
    prefix: Prefix = False,
    from_revision: Annotated[int, typer.Option("--from", metavar="REV", help="The first revision to print.")] = 0,
    to_revision: Annotated[
        int, typer.Option("--to", metavar="REV", help="The last revision to print; 0 means the latest.")
    ] = 0,
    limit: Annotated[int, typer.Option(help="Print at most this many changes; 0 means no limit.")] = 0,
) -> None:
    """Print every change to a key, a prefix or all keys, oldest first, with timestamps.

    Compacted changes are included for as long as the retention policy keeps them. `kvctl history log` has more filters.
    For a key that has the name of a subcommand, write `kvctl history -- log`.

    Examples:

    kvctl history config/color

    kvctl history config/ --prefix --from 3 --to 9 -w table
    """
    keys = readable_key_arguments("history", key, prefix=prefix)
    changes = context.client.history(**keys, from_revision=from_revision, to_revision=to_revision, limit=limit)
    await print_changes(context, changes)


async def history_log(
    context: Context,
    key: Key = "",
    prefix: Prefix = False,
    from_: Annotated[str, point_option("--from", "Start at this point")] = "",
    to: Annotated[str, point_option("--to", "Stop at this point")] = "",
    backwards: Annotated[bool, typer.Option("--reverse", help="Print the newest change first.")] = False,
    by: User = "",
    only: Only = "",
    limit: Annotated[int, typer.Option(help="Print at most this many changes; 0 means no limit.")] = 0,
    after: Annotated[
        str, typer.Option(metavar="POSITION", help="Resume after this position, which the previous page printed.")
    ] = "",
) -> None:
    """Print who changed what and when, including compacted changes.

    In the simple format, users and TTLs go to stderr, with control characters as escapes.

    Examples:

    kvctl history log config/ --prefix --from "2h ago"

    kvctl history log --reverse --limit 20 --only delete
    """
    position = _parse_position(after) if after else None
    changes = context.client.history(
        **readable_key_arguments("history log", key, prefix=prefix),
        **from_arguments(from_),
        **to_arguments(to),
        limit=limit,
        backwards=backwards,
        user=by,
        only=change_type(only),
        after=position,
    )
    last, count = await print_changes(context, changes)
    if last is not None and count == limit:
        say(f"For the next page, add --after {last.revision}.{last.sub}")


def _parse_position(text: str) -> tuple[int, int]:
    """Parse "1234.5" into the revision and the index of the change within it. "1234" means "1234.0"."""
    match = re.fullmatch(r"(\d{1,18})(?:\.(\d{1,9}))?", text)
    if match is None:
        raise usage(f"--after must be a position such as 1234.0, not {text!r}")
    revision, index = match.groups(default="0")
    return int(revision), int(index)


async def history_state(
    context: Context,
    key: Key = "",
    prefix: Prefix = False,
    at: Annotated[str, point_option("--at", "Print the keys as of this point")] = "",
    keys_only: Annotated[bool, typer.Option("--keys-only", help="Print only the keys.")] = False,
    limit: Annotated[int, typer.Option(help="Print at most this many keys; 0 means no limit.")] = 0,
    partial: Partial = False,
) -> None:
    """Print the keys as of a revision or a time, even one before the last compaction.

    Like `history diff`, it prints on stderr which revision a time has selected, except with -w json.

    Examples:

    kvctl history state config/ --prefix --at "yesterday 18:00"

    kvctl history state config/color --at 3
    """
    past = await context.client.state_at(
        **readable_key_arguments("history state", key, prefix=prefix),
        **at_arguments(at),
        keys_only=keys_only,
        limit=limit,
        partial=partial,
    )
    if not context.is_json:
        say(f"As of {revision_text(past.revision, past.time_ns)}")
    with open_table(context, KV_TITLES) as add_row:
        async for kv in past:
            if context.is_for_people:
                add_row(kv_row(kv, value_text(kv)))
            elif context.is_json:
                write_json(kv_json(kv))
            elif context.write_out is WriteOut.FIELDS:
                write_kv_fields(kv)
            elif keys_only:
                write(text_of(kv.key))
            else:
                write(f"{text_of(kv.key)}\t{value_text(kv)}")
    if past.kvs.more:
        say("There are more keys: raise --limit")


async def history_diff(
    context: SimpleOrJson,
    from_: Annotated[str, point_option("--from", "The first point")],
    key: Key = "",
    prefix: Prefix = False,
    to: Annotated[str, point_option("--to", "The second point (default: now)")] = "",
    limit: Annotated[int, typer.Option(help="Print at most this many keys; 0 means no limit.")] = 0,
    partial: Partial = False,
) -> None:
    """Print the keys whose values differ between two points, even before the last compaction.

    Lines that begin with - show the value at the first point, and lines with + the value at the second.

    Examples:

    kvctl history diff config/ --prefix --from "yesterday 18:00"

    kvctl history diff --from 3 --to 9
    """
    diff = await context.client.diff(
        **readable_key_arguments("history diff", key, prefix=prefix),
        **from_arguments(from_, is_state=True),
        **to_arguments(to),
        limit=limit,
        partial=partial,
    )
    if context.write_out is WriteOut.SIMPLE:
        say(f"--- {revision_text(diff.from_revision, diff.from_time_ns)}")
        say(f"+++ {revision_text(diff.to_revision, diff.to_time_ns)}")
    async for difference in diff:
        _print_difference(context, difference)
    if diff.items.more:
        say("There are more differences: raise --limit")


def _print_difference(context: Context, difference: Difference) -> None:
    if context.is_json:
        ttls = present(before_ttl=difference.before_ttl, after_ttl=difference.after_ttl)
        write_json({"before": kv_json(difference.before), "after": kv_json(difference.after), **ttls})
    else:
        for sign, kv in (("-", difference.before), ("+", difference.after)):
            if kv:
                write(f"{sign} {text_of(kv.key)}\t{value_text(kv)}")


async def history_follow(
    context: NoTable,
    key: Key = "",
    prefix: Prefix = False,
    from_: Annotated[str, point_option("--from", "First print the changes since this point")] = "",
    by: User = "",
    only: Only = "",
    partial: Partial = False,
) -> None:
    """Print new changes as they happen, until Ctrl-C.

    Once all past changes are printed, a notice appears on stderr, or with -w json a line {"caught_up": REVISION}.

    Examples:

    kvctl history follow config/ --prefix

    kvctl history follow config/ --prefix --from "10m ago" -w json
    """
    keys = readable_key_arguments("history follow", key, prefix=prefix)
    start = from_arguments(from_)
    if not start:
        # Without --from, start after the current revision. This read only serves to learn that revision.
        current = await context.client.state_at(**keys, keys_only=True, limit=1)
        start = {"from_revision": current.revision + 1}
    # An item is a change, or the notice that all past changes have been delivered.
    async for item in context.client.follow(**keys, **start, user=by, only=change_type(only), partial=partial):
        if isinstance(item, Change):
            print_change(context, item)
        elif context.is_json:
            write_json({"caught_up": item.revision})
        else:
            say(f"Caught up at revision {item.revision}; new changes follow")
        flush()
