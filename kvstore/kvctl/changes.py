"""Shared by the subcommands that read history: options for ranges and points in time, and output of changes.

A point is a position in the history. The user gives it as a revision, such as 1234, or as a time, such as "2h ago".
"""

import os
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from functools import lru_cache
from typing import Annotated, Any, Final, Literal, TypeAlias

import typer

from kvstore.client.types import Change
from kvstore.common import times
from kvstore.common.times import EXAMPLES, last_nanosecond, shown_ns
from kvstore.kvctl import printers
from kvstore.kvctl.context import Context
from kvstore.kvctl.failures import as_usage, usage
from kvstore.kvctl.formats import joined, say, text_of, write, write_fields, write_json
from kvstore.kvctl.settings import WriteOut
from kvstore.kvctl.tables import open_table

TITLES: Final = ("REVISION", "TIME", "MEMBER", "TYPE", "KEY", "VALUE")
OPTIONAL_TITLES: Final = ("TTL", "USER")  # a table omits these columns if they are empty
EMPTY_STORE_REVISION: Final = 1  # the first change creates revision 2

Key: TypeAlias = Annotated[str, typer.Argument(help="The key. Default: all keys.", show_default=False)]
User: TypeAlias = Annotated[str, typer.Option("--by", metavar="USER", help="Select only changes made by this user.")]
Only: TypeAlias = Annotated[str, typer.Option(metavar="put|delete", help="Select only changes of this type.")]
Partial: TypeAlias = Annotated[
    bool, typer.Option("--partial", help="If a part of the history is missing, warn and go on, instead of failing.")
]


def point_option(flag: str, help_text: str) -> Any:
    """Return a typer option that takes a revision or a time."""
    return typer.Option(flag, metavar="WHEN", help=f"{help_text}: {EXAMPLES}.", show_default=False)


def key_arguments(subcommand: str, key: str, *, prefix: bool) -> dict[str, Any]:
    """Return the client's keyword arguments that select the keys. An empty key selects all keys."""
    if prefix and not key:
        raise usage(f"{subcommand}: --prefix requires a KEY; omit both to select all keys")
    return {"key": os.fsencode(key), "prefix": prefix}


def readable_key_arguments(subcommand: str, key: str, *, prefix: bool) -> dict[str, Any]:
    """Like `key_arguments`, but without a key it selects only the keys that the user may read."""
    return key_arguments(subcommand, key, prefix=prefix) | {"only_readable": not key}


def parse_point(text: str, now: datetime) -> int | datetime:
    """Parse a revision or a time relative to `now`, which needs a time zone. Raises Failure."""
    with as_usage():
        return times.parse_point(text, now)


def from_arguments(text: str, *, is_state: bool = False) -> dict[str, Any]:
    """Parse --from into the client's `from_revision` or `from_time`.

    By default, a time marks the start of a range of changes, which includes the changes made at that time. With
    `is_state`, it selects the state of the store after those changes.
    """
    return point("from_", text, is_state=is_state)


def to_arguments(text: str) -> dict[str, Any]:
    """Parse --to into the client's `to_revision` or `to_time`."""
    return point("to_", text)


def at_arguments(text: str) -> dict[str, Any]:
    """Parse --at into the client's `revision` or `time`."""
    return point("", text)


def point(keyword_prefix: str, text: str, *, is_state: bool = False) -> dict[str, Any]:
    """Parse a point into a keyword argument: `point("to_", "7")` is {"to_revision": 7}."""
    if not text:  # the option was omitted
        return {}

    revision_or_time = parse_point(text, datetime.now().astimezone())
    if isinstance(revision_or_time, int):
        return {f"{keyword_prefix}revision": revision_or_time}

    # Times are printed in microseconds but stored in nanoseconds. To include the change whose printed time the user
    # gave, a range starts at the beginning of that microsecond, and any other point is at its end.
    starts_range = keyword_prefix == "from_" and not is_state
    if starts_range:
        return {"from_time": revision_or_time}
    return {f"{keyword_prefix}time": last_nanosecond(revision_or_time)}


def change_type(only: str) -> Literal["PUT", "DELETE"] | None:
    """Return the type of change that --only selects, or None for both."""
    match only.upper():
        case "":
            return None
        case "PUT":
            return "PUT"
        case "DELETE":
            return "DELETE"
    raise usage(f"--only must be put or delete, not {only!r}")


def revision_text(revision: int, time_ns: int) -> str:
    if revision == EMPTY_STORE_REVISION:
        return "revision 1, which is before the first change"
    return f"revision {revision}, made {shown_ns(time_ns)}"


async def print_changes(context: Context, changes: AsyncIterator[Change]) -> tuple[Change | None, int]:
    """Print the changes, and return the last change and the number printed."""
    last_change = None
    count = 0
    has_erased = False
    with open_table(context, (*TITLES, *OPTIONAL_TITLES), optional=OPTIONAL_TITLES) as add_row:
        async for change in changes:
            last_change = change
            count += 1
            has_erased |= change.event.kv.erased
            if context.is_for_people:
                add_row(_table_row(change, with_member=context.write_out is WriteOut.TABLE))
            else:
                print_change(context, change)
    if has_erased:
        say("Some of these values were erased; `kvctl history erasures` shows by whom and when")
    return last_change, count


def _table_row(change: Change, *, with_member: bool) -> tuple[str, ...]:
    """Return a change's cells. In 80 columns, the member's ID would leave no room for the key and the value."""
    revision, time, member, *event = columns(change)
    return revision, time, member if with_member else "", *event, ttl_text(change), text_of(change.user.encode())


def print_change(context: Context, change: Change) -> None:
    if context.is_json:
        write_json(printers.change_json(change))
    elif context.write_out is WriteOut.FIELDS:
        _write_change_fields(change)
    else:
        write("\t".join(columns(change)))
        user = f"by {text_of(change.user.encode())}" if change.user else ""
        # The user and the TTL go to stderr, because scripts rely on the columns of stdout.
        if text := joined("; ", user, ttl_text(change)):
            say(f"\t{text}")


def columns(change: Change) -> tuple[str, ...]:
    """Return the cells under TITLES."""
    kv = change.event.kv
    return (
        str(change.revision),
        iso_time(change.time_ns),
        f"{change.member_id:x}",
        change.event.type,
        text_of(kv.key),
        printers.value_text(kv),
    )


def ttl_text(change: Change) -> str:
    """Describe whether a change is an expiry, and who set or changed the key's TTL. Empty for a key without a TTL."""
    event = change.event
    parts = ["expired"] if event.expired else []
    if event.ttl:
        parts.append(_ttl_setting(event.ttl, event.ttl_user))
    for update in change.ttl_changes:
        if update.follows_gap:  # the TTL changes just before this one were not kept
            parts.append("[...]")
        parts.append(f"{_ttl_setting(update.ttl, update.user)} at {iso_time(update.time_ns)}")
    return "; ".join(parts)


def _ttl_setting(ttl: float | None, user: str) -> str:
    text = f"TTL {ttl:.13g}s" if ttl else "TTL removed"
    if user:
        text += f" by {text_of(user.encode())}"
    return text


@lru_cache(maxsize=1)  # the changes of one log entry share their time
def iso_time(time_ns: int) -> str:
    """Format a timestamp in UTC, with microsecond precision. A timestamp of 0 is shown as "unknown"."""
    if not time_ns:
        return "unknown"
    seconds, nanoseconds = divmod(time_ns, 10**9)
    moment = datetime.fromtimestamp(seconds, UTC).replace(microsecond=nanoseconds // 1000)
    return moment.isoformat(timespec="microseconds").replace("+00:00", "Z")


def _write_change_fields(change: Change) -> None:
    write_fields(Type=change.event.type, Time=iso_time(change.time_ns), Member=change.member_id)
    write_fields(Index=change.index, Term=change.term, User=change.user.encode(), RequestID=change.request_id.encode())
    printers.write_kv_fields(change.event.kv)
    printers.write_ttl_fields(change.event)
    write()
