"""`kvctl history`: query and restore past states, and set the retention policy."""

import os
import re
import sys
from collections import Counter
from contextlib import suppress
from datetime import timedelta
from itertools import product
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from kvstore.client import errors
from kvstore.client.types import Change, KeyValue
from kvstore.common.durations import parse_duration
from kvstore.common.reserved import STREAM_KEYS, is_internal
from kvstore.common.sizes import parse_bytes
from kvstore.kvctl.arguments import Prefix, Yes
from kvstore.kvctl.changes import (
    Key,
    Only,
    User,
    kind,
    listed_range,
    point,
    print_change,
    print_changes,
    revision_text,
    when,
)
from kvstore.kvctl.failures import Failure, as_usage, usage
from kvstore.kvctl.formats import (
    base64_text,
    counted,
    flush,
    present,
    quote,
    say,
    text_of,
    write,
    write_json,
)
from kvstore.kvctl.formats import size as shown_size
from kvstore.kvctl.printers import kv_fields, kv_json, kvs_table, value_text
from kvstore.kvctl.session import NoTable, Session, SimpleOrJson
from kvstore.kvctl.settings import WriteOut

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.client.history import Difference, Differences, HistoryRetention


KEYS_MAX: Final = 10_000  # maximum keys per `history restore`; higher than any sensible --max-txn-ops


async def history(
    session: Session,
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
    keys = listed_range("history", key, prefix=prefix)
    changes = session.client.history(**keys, from_revision=from_revision, to_revision=to_revision, limit=limit)
    await print_changes(session, changes)


async def history_log(
    session: Session,
    key: Key = "",
    prefix: Prefix = False,
    from_: Annotated[str, when("--from", "Start at this point")] = "",
    to: Annotated[str, when("--to", "Stop at this point")] = "",
    backwards: Annotated[bool, typer.Option("--reverse", help="Print the newest change first.")] = False,
    by: User = "",
    only: Only = "",
    limit: Annotated[int, typer.Option(help="Print at most this many changes; 0 means no limit.")] = 0,
    after: Annotated[
        str, typer.Option(metavar="POSITION", help="Resume after this position, which the previous page printed.")
    ] = "",
) -> None:
    """Print who changed what and when, including compacted changes.

    Examples:

    kvctl history log config/ --prefix --from "2h ago"

    kvctl history log --reverse --limit 20 --only delete
    """
    position = re.fullmatch(r"(\d{1,18})(?:\.(\d{1,9}))?", after)
    if after and position is None:
        raise usage(f"--after must be a position such as 1234.0, not {after!r}")
    changes = session.client.history(
        **listed_range("history log", key, prefix=prefix),
        **point("from_", from_),
        **point("to_", to),
        limit=limit,
        backwards=backwards,
        user=by,
        only=kind(only),
        after=(int(position[1]), int(position[2] or 0)) if position else None,
    )
    last, count = await print_changes(session, changes)
    if last is not None and count == limit:
        say(f"For the next page, add --after {last.revision}.{last.sub}")


async def history_state(
    session: Session,
    key: Key = "",
    prefix: Prefix = False,
    at: Annotated[str, when("--at", "Print the keys as of this point")] = "",
    keys_only: Annotated[bool, typer.Option("--keys-only", help="Print only the keys.")] = False,
    limit: Annotated[int, typer.Option(help="Print at most this many keys; 0 means no limit.")] = 0,
) -> None:
    """Print the keys as of a revision or a time, even one before the last compaction.

    Examples:

    kvctl history state config/ --prefix --at "yesterday 18:00"

    kvctl history state config/color --at 3
    """
    rows: list[KeyValue] = []
    past = await session.client.state_at(
        **listed_range("history state", key, prefix=prefix), **point("", at), keys_only=keys_only, limit=limit
    )
    if not session.is_json:
        say(f"As of {revision_text(past.revision, past.time_ns)}")
    async for kv in past:
        if session.is_json:
            write_json(kv_json(kv))
        elif session.write_out is WriteOut.FIELDS:
            kv_fields(kv)
        elif session.write_out is WriteOut.TABLE:
            rows.append(kv)
        else:
            write(text_of(kv.key) if keys_only else f"{text_of(kv.key)}\t{value_text(kv)}")
        flush()
    if session.write_out is WriteOut.TABLE:
        kvs_table(rows, value_text)
    if past.kvs.more:
        say("There are more keys: raise --limit")


async def history_diff(
    session: SimpleOrJson,
    from_: Annotated[str, when("--from", "The first point")],
    key: Key = "",
    prefix: Prefix = False,
    to: Annotated[str, when("--to", "The second point (default: now)")] = "",
    limit: Annotated[int, typer.Option(help="Print at most this many keys; 0 means no limit.")] = 0,
) -> None:
    """Print the keys whose values differ between two points, even before the last compaction.

    Lines that begin with - show the value at the first point, and lines with + the value at the second.

    Examples:

    kvctl history diff config/ --prefix --from "yesterday 18:00"

    kvctl history diff --from 3 --to 9
    """
    found = await session.client.diff(
        **listed_range("history diff", key, prefix=prefix),
        **point("from_", from_, is_state=True),
        **point("to_", to),
        limit=limit,
    )
    if session.write_out is WriteOut.SIMPLE:
        say(f"--- {revision_text(found.from_revision, found.from_time_ns)}")
        say(f"+++ {revision_text(found.to_revision, found.to_time_ns)}")
    async for one in found:
        _print_difference(session, one)
    if found.items.more:
        say("There are more differences: raise --limit")


def _print_difference(session: Session, one: "Difference") -> None:
    ttls = present(before_ttl=one.before_ttl, after_ttl=one.after_ttl)
    lines = (f"{sign} {text_of(kv.key)}\t{value_text(kv)}" for sign, kv in (("-", one.before), ("+", one.after)) if kv)
    if session.is_json:
        write_json({"before": kv_json(one.before), "after": kv_json(one.after), **ttls})
    else:
        write("\n".join(lines))
    flush()


async def history_follow(
    session: NoTable,
    key: Key = "",
    prefix: Prefix = False,
    from_: Annotated[str, when("--from", "First print the changes since this point")] = "",
    by: User = "",
    only: Only = "",
) -> None:
    """Print new changes as they happen, until Ctrl-C.

    Once all past changes are printed, a notice appears on stderr, or with -w json a line {"caught_up": REVISION}.

    Examples:

    kvctl history follow config/ --prefix

    kvctl history follow config/ --prefix --from "10m ago" -w json
    """
    range_ = listed_range("history follow", key, prefix=prefix)
    begin = point("from_", from_)
    if not begin:
        begin = {"from_revision": (await session.client.state_at(**range_, keys_only=True, limit=1)).revision + 1}
    async for item in session.client.follow(**range_, **begin, user=by, only=kind(only)):
        if isinstance(item, Change):
            print_change(session, item)
        elif session.is_json:
            write_json({"caught_up": item.revision})
            flush()
        else:
            say(f"Caught up at revision {item.revision}; new changes follow")


async def history_restore(
    session: SimpleOrJson,
    prefix: Annotated[str, typer.Argument(help="Restore the keys with this prefix.", show_default=False)],
    at: Annotated[str, when("--at", "Restore the keys to this point")],
    yes: Yes = False,
) -> None:
    """Restore the keys under a prefix to an earlier state, in one transaction.

    The command prints the differences and prompts for confirmation. Lines that begin with - show the current value, and
    lines with + the restored value. Nothing is written if a key is written in the meantime. Keys that have a lease, or
    had one at that point, are skipped because a running program owns them. So are the keys of topics,
    subscriptions and stream versions. A key gets the TTL that it had, which starts again. A key that differs only in
    its TTL is listed and left alone.

    Examples:

    kvctl history restore config/ --at "yesterday 18:00"

    kvctl history restore config/ --at 1234 --yes
    """
    if not yes and not sys.stdin.isatty():
        raise usage("history restore prompts for confirmation; add --yes when stdin is not a terminal")
    raw = os.fsencode(prefix)
    client = session.client
    past = point("", at, is_state=True)  # parse it only once, since the meaning of "2h ago" changes
    found, wanted, skipped = await _differences(client, raw, {f"from_{unit}": past[unit] for unit in past})
    for reason, count in skipped.items():
        say(f"Keys skipped because they {reason}: {count}")
    then = revision_text(found.from_revision, found.from_time_ns)
    for one in wanted:
        _print_difference(session, one)
        if one.after_ttl:
            say(f"  with a TTL of {one.after_ttl:.13g}s, which starts again")
    if unknown := [one for one in wanted if one.after and one.after_ttl is None]:
        say(f"Keys that get no TTL, because the history does not know whether they had one: {len(unknown)}")
    await _report_other_ttls(client, raw, {f"to_{unit}": past[unit] for unit in past}, found.to_revision)
    if not wanted:
        say(f"Nothing to restore: the {'other ' * bool(skipped)}keys have the values that they had at {then}")
        return
    await _write(client, raw, found.to_revision, wanted, dry_run=True)
    await _report_runs(client)
    if not yes:
        typer.confirm(f"Restore {_keys(wanted)} to {then}?", abort=True, err=True)
    revision = await _write(client, raw, found.to_revision, wanted)
    say(f"Changed {_keys(wanted)} in revision {revision}; `--at {revision - 1}` undoes this")
    # The transaction's comparison cannot detect a key that was deleted since the first diff, so diff again.
    _, left, _ = await _differences(client, raw, {"from_revision": found.from_revision})
    if left:
        raise Failure(f"{_keys(left)} more changed in the meantime: run the command again to restore them too")


async def _differences(
    client: "Client", prefix: bytes, from_: dict[str, Any]
) -> "tuple[Differences, list[Difference], Counter[str]]":
    """Return the diff since `from_`, the changes that undo it, and the number of keys skipped for each reason."""
    from kvstore.client.history import Difference

    found = await client.diff(prefix, prefix=True, **from_)
    wanted: list[Difference] = []
    skipped: Counter[str] = Counter()
    async for one in found:
        # Restoring a stream's version would make new events reuse the numbers of earlier events.
        if is_internal(one.key) or one.key.startswith(STREAM_KEYS):
            skipped["hold messages, offsets or stream versions"] += 1
        elif any(kv is not None and kv.lease for kv in (one.before, one.after)):
            skipped["have or had a lease"] += 1
        elif len(wanted) == KEYS_MAX:
            raise _too_large(f"more than {KEYS_MAX} keys")
        else:
            wanted.append(Difference(one.after, one.before, one.after_ttl, one.before_ttl))
    for one in wanted:
        if one.after is not None and one.after.erased:
            raise Failure(
                f"the value that {quote(one.key)} had at that point has been erased, and nothing was restored: "
                "choose another point, or a prefix without this key"
            )
    return found, wanted, skipped


async def _report_other_ttls(client: "Client", prefix: bytes, past: dict[str, Any], revision: int) -> None:
    """Print the keys whose value is the same as at `past` but whose TTL differs. A diff omits such keys."""

    async def read_ttls(**to: Any) -> dict[tuple[bytes, int], float]:
        # Revision 1 is the empty store, so this diff lists every key with its TTL.
        found = await client.diff(prefix, prefix=True, from_revision=1, **to, limit=KEYS_MAX)
        kvs = [(one.after, one.after_ttl) async for one in found]
        if found.items.more:
            say(f"Only the TTLs of the first {KEYS_MAX} keys of revision {found.to_revision} were compared")
        return {(kv.key, hash(kv.value)): ttl for kv, ttl in kvs if kv and ttl is not None}

    then = await read_ttls(**past)
    now = await read_ttls(to_revision=revision)
    if others := [(same[0], ttl, now[same]) for same, ttl in then.items() if now.get(same, ttl) != ttl]:
        say(f"Keys left alone because only their TTL differs: {len(others)}; set it with `kvctl expire`")
    for key, *ttls in others:
        old, new = (f"TTL {ttl:.13g}s" if ttl else "no TTL" for ttl in ttls)
        say(f"  {text_of(key)}: {old} then, {new} now")


async def _report_runs(client: "Client") -> None:
    """Warn if a workflow run can still continue. The history does not tell which changes its steps have made."""
    for state, is_indexed in product(("running", "waiting", "delayed", "dead-lettered"), (True, False)):
        with suppress(errors.ClientError):  # the index needs feature level 7, and a user may have no access to tasks
            found, _ = await client.tasks.find(state=state, only_workflows=is_indexed)
            if run := next((task for task in found if task.is_workflow), None):
                say(f"warning: workflow runs such as {run.id!r} will not repeat steps whose writes this undoes")
                return


async def _write(
    client: "Client", prefix: bytes, revision: int, changes: "list[Difference]", *, dry_run: bool = False
) -> int:
    """Apply the changes if nothing under the prefix is newer than `revision`, and return the new revision.

    A dry run uses a comparison that is always false, so the server checks the request's size and the user's permissions
    but writes nothing.
    """
    from kvstore.client import txn

    unchanged = txn.mod_revision(prefix, prefix=True).less(0 if dry_run else revision + 1)
    operations = [
        txn.put(one.key, one.after.value, ttl=one.after_ttl or None) if one.after else txn.delete(one.key)
        for one in changes
    ]
    try:
        result = await client.txn(when=[unchanged], then=operations)
    except errors.RequestTooLarge:
        raise _too_large("values of this size") from None
    except errors.TooManyOperations:
        raise _too_large(_keys(changes)) from None
    if not result.succeeded and not dry_run:
        raise Failure("nothing was restored: a key has changed since the differences were read; run it again")
    return result.header.revision


def _keys(changes: "list[Difference]") -> str:
    return counted(len(changes), "key")


def _too_large(what: str) -> Failure:
    return Failure(
        f"one transaction cannot change {what}, and nothing was restored: restore longer prefixes one after another, "
        "or raise the server's --max-txn-ops and --max-request-bytes"
    )


async def history_retention(
    session: SimpleOrJson,
    size: Annotated[
        str,
        typer.Option(
            metavar="BYTES", help="Prune history beyond this size, such as 10GB; 0 keeps no compacted history."
        ),
    ] = "",
    age: Annotated[
        str, typer.Option(metavar="AGE", help="Prune history older than this, in whole hours: 12h, 30d, 4w.")
    ] = "",
    prefix: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PREFIX=AGE", help="Use a different age for keys with this prefix, such as audit/=52w. Repeatable."
        ),
    ] = None,
    none: Annotated[bool, typer.Option("--none", help="Keep all history.")] = False,
    unread_size: Annotated[
        str,
        typer.Option(
            metavar="BYTES", help="Keep up to this much more history for messages that subscriptions have not read."
        ),
    ] = "",
) -> None:
    """Show or set the history retention policy, and show how much history is stored.

    The policy applies only to compacted revisions. They are pruned permanently on all members, oldest first. Setting
    any option replaces the whole policy, except for --unread-size, which is set on its own.

    Examples:

    kvctl history retention

    kvctl history retention --size 10GB --age 30d

    kvctl history retention --age 7d --prefix audit/=52w --prefix locks/=1h
    """
    if none and (size or age or prefix):
        raise usage("history retention: --none cannot be combined with other options")
    limits = None if not size else parse_size(size), None if not age else parse_age(age)
    prefixes = _parse_prefixes(prefix or [])
    if unread_size:
        await session.client.set_unread_retention(parse_size(unread_size, "--unread-size"))
    if size or age or prefix or none:
        found = await session.client.set_history_retention(*limits, prefixes=prefixes or None)
        if not none:
            say("Only compacted revisions are pruned; see `kvctl compact` and --auto-compaction-retention.")
    else:
        found = await session.client.history_retention()
    _write_retention(session, found)


def _write_retention(session: Session, found: "HistoryRetention") -> None:
    if session.is_json:
        write_json(
            {
                "size": found.size,
                "age_seconds": None if found.age is None else int(found.age.total_seconds()),
                "prefixes": [
                    {"prefix": base64_text(key), "age_seconds": int(own.total_seconds())}
                    for key, own in found.prefixes.items()
                ],
                "whole_revision": found.whole_revision,
                "unread_size": found.unread_size,
                "is_default": found.is_default,
                "bytes": found.bytes,
                "first_revision": found.first_revision,
                "first_time": found.first_time_ns,
                "disk_bytes": found.disk_bytes,
                "disk_full_seconds": None if found.disk_full is None else int(found.disk_full.total_seconds()),
            }
        )
        return
    write(f"{session.name}: {_policy_text(found)}")  # the label is the name that the user typed: retention or budget
    for key, own in found.prefixes.items():
        write(f"  keys that begin with {quote(key)}: {_age_text(own)}")
    first = revision_text(found.first_revision, found.first_time_ns)
    write(f"history takes {shown_size(found.bytes)}, and begins at {first}")
    if found.whole_revision > found.first_revision:
        write(f"  the history of some keys begins later, at revision {found.whole_revision} at most")
    write(f"this member's store takes {shown_size(found.disk_bytes)} on disk")
    if found.unread_size is not None:
        write(f"subscriptions can keep {shown_size(found.unread_size)} more for their unread messages")
    if found.disk_full is not None:
        write(f"its disk will be full in about {_age_text(found.disk_full)}; set a retention policy: --size 10GB")


def parse_size(text: str, what: str = "--size") -> int:
    """Parse a size such as 10GB or 500MiB into bytes. Raises Failure."""
    with as_usage(f"{what} "):
        return parse_bytes(text)


def parse_age(text: str, what: str = "--age") -> timedelta:
    """Parse an age. Raises Failure.

    Only whole hours are accepted. A user may write 6m for six months, and reading that as six minutes would prune the
    history.
    """
    with suppress(ValueError, OverflowError):
        age = timedelta(seconds=parse_duration("".join(text.lower().split())))
        if not age % timedelta(hours=1):
            return age
    raise usage(f"{what} must be a number of hours, days or weeks such as 12h, 30d or 4w, not {text!r}")


def _parse_prefixes(texts: list[str]) -> dict[bytes, timedelta]:
    found = {}
    for text in texts:
        prefix, _, age = text.rpartition("=")
        if not prefix or os.fsencode(prefix) in found:
            raise usage(f"--prefix takes PREFIX=AGE, such as audit/=52w, once per prefix; got {text!r}")
        found[os.fsencode(prefix)] = parse_age(age, "the age of a prefix")
    return found


def _policy_text(found: "HistoryRetention") -> str:
    bounds = [shown_size(found.size)] if found.size is not None else []
    if found.age is not None:
        bounds.append(_age_text(found.age))
    unbounded = "none, except for" if found.prefixes else "none, everything is kept"
    return (" and ".join(bounds) or unbounded) + (" (the default)" if found.is_default else "")


def _age_text(age: timedelta) -> str:
    hours = round(age.total_seconds() / 3600)
    return counted(hours, "hour") if hours < 48 else f"{round(hours / 24)} days"
