"""Shared by the subcommands that read history: options for ranges and points in time, and output of changes."""

import os
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import Annotated, Any, Final, Literal, TypeAlias

import typer

from kvstore.client.types import Change
from kvstore.common import times
from kvstore.common.times import EXAMPLES, last_nanosecond, shown_ns
from kvstore.kvctl import printers
from kvstore.kvctl.failures import as_usage, usage
from kvstore.kvctl.formats import flush, joined, say, text_of, write, write_fields, write_json, write_table
from kvstore.kvctl.session import Session
from kvstore.kvctl.settings import WriteOut

TITLES: Final = ("REVISION", "TIME", "MEMBER", "TYPE", "KEY", "VALUE")

Key: TypeAlias = Annotated[str, typer.Argument(help="The key. Default: all keys.", show_default=False)]
User: TypeAlias = Annotated[str, typer.Option("--by", metavar="USER", help="Select only changes made by this user.")]
Only: TypeAlias = Annotated[str, typer.Option(metavar="put|delete", help="Select only changes of this type.")]


def when(flag: str, text: str) -> Any:
    """Return a typer option that takes a revision or a time."""
    return typer.Option(flag, metavar="WHEN", help=f"{text}: {EXAMPLES}.", show_default=False)


def range_of(subcommand: str, key: str, *, prefix: bool) -> dict[str, Any]:
    """Return the client's keyword arguments that select the keys."""
    if prefix and not key:
        raise usage(f"{subcommand}: --prefix requires a KEY; omit both to select all keys")
    return {"key": os.fsencode(key), "prefix": prefix}


def listed_range(subcommand: str, key: str, *, prefix: bool) -> dict[str, Any]:
    """Like `range_of`, but without a key it selects only the keys that the user may read."""
    return range_of(subcommand, key, prefix=prefix) | {"only_readable": not key}


def parse_point(text: str, now: datetime) -> int | datetime:
    """Parse a revision or a time relative to `now`, which needs a time zone. Raises Failure."""
    with as_usage():
        return times.parse_point(text, now)


def point(name: str, text: str, *, is_state: bool = False) -> dict[str, Any]:
    """Parse a revision or a time into a client keyword argument, such as `from_time` if `name` is "from_".

    is_state: treat a "from_" time as the state after all changes at that time, rather than as the start of a range.
    """
    if not text:
        return {}
    moment = parse_point(text, datetime.now().astimezone())
    if isinstance(moment, int):
        return {f"{name}revision": moment}
    if name == "from_" and not is_state:
        return {"from_time": moment}
    return {f"{name}time": last_nanosecond(moment)}


def kind(only: str) -> Literal["PUT", "DELETE"] | None:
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
    if revision == 1:
        return "revision 1, which is before the first change"
    return f"revision {revision}, made {shown_ns(time_ns)}"


async def print_changes(session: Session, changes: AsyncIterator[Change]) -> tuple[Change | None, int]:
    """Print the changes, and return the last change and the number printed."""
    rows: list[tuple[str, ...]] = []
    last = None
    count = 0
    has_erased = False
    async for change in changes:
        last = change
        count += 1
        has_erased |= change.event.kv.erased
        if session.write_out is WriteOut.TABLE:
            rows.append((*columns(change), ttl_text(change), text_of(change.user.encode())))
        else:
            print_change(session, change)
    if session.write_out is WriteOut.TABLE:
        _write_changes_table(rows)
    if has_erased:
        say("Some of these values were erased; `kvctl history erasures` shows by whom and when")
    return last, count


def _write_changes_table(rows: list[tuple[str, ...]]) -> None:
    """Print the table, without the columns TTL and USER if they are empty."""
    titles = []
    cells: list[list[str]] = [[] for _ in rows]
    for index, title in enumerate((*TITLES, "TTL", "USER")):
        column = [row[index] for row in rows]
        if title in TITLES or any(column):
            titles.append(title)
            for row_cells, text in zip(cells, column, strict=True):
                row_cells.append(text)
    write_table(titles, cells)


def print_change(session: Session, change: Change) -> None:
    if session.is_json:
        write_json(printers.change_json(change))
    elif session.write_out is WriteOut.FIELDS:
        _change_fields(change)
    else:
        write("\t".join(columns(change)))
        user = f"by {text_of(change.user.encode())}" if change.user else ""
        if text := joined("; ", user, ttl_text(change)):  # on stderr, because scripts rely on the columns
            say(f"\t{text}")
    flush()


def columns(change: Change) -> tuple[str, ...]:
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
        if update.follows_gap:
            parts.append("[...]")
        parts.append(f"{_ttl_setting(update.ttl, update.user)} at {iso_time(update.time_ns)}")
    return "; ".join(parts)


def _ttl_setting(ttl: float | None, user: str) -> str:
    text = f"TTL {ttl:.13g}s" if ttl else "TTL removed"
    if user:
        text += f" by {text_of(user.encode())}"
    return text


def iso_time(time_ns: int) -> str:
    """Format a timestamp in UTC, with microsecond precision. A timestamp of 0 is shown as "unknown"."""
    if not time_ns:
        return "unknown"
    seconds, nanoseconds = divmod(time_ns, 10**9)
    moment = datetime.fromtimestamp(seconds, UTC).replace(microsecond=nanoseconds // 1000)
    return moment.isoformat(timespec="microseconds").replace("+00:00", "Z")


def _change_fields(change: Change) -> None:
    write_fields(Type=change.event.type, Time=iso_time(change.time_ns), Member=change.member_id)
    write_fields(Index=change.index, Term=change.term, User=change.user.encode(), RequestID=change.request_id.encode())
    printers.kv_fields(change.event.kv)
    printers.ttl_fields(change.event)
    write()
