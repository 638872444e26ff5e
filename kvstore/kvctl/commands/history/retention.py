"""`kvctl history retention`: show or set how much history is kept."""

import math
import os
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvstore.common.durations import parse_duration
from kvstore.common.queues.topics import topic_key
from kvstore.common.sizes import parse_bytes
from kvstore.kvctl.changes import revision_text
from kvstore.kvctl.context import Context, SimpleOrJson
from kvstore.kvctl.failures import as_usage, usage
from kvstore.kvctl.formats import base64_text, counted, quote, say, write, write_json
from kvstore.kvctl.formats import size as shown_size

if TYPE_CHECKING:
    from kvstore.client.history import HistoryRetention


async def history_retention(
    context: SimpleOrJson,
    size: Annotated[
        str,
        typer.Option(
            metavar="BYTES",
            help="Prune history beyond this size, such as 10GB, or `none`; 0 keeps no compacted history.",
        ),
    ] = "",
    age: Annotated[
        str, typer.Option(metavar="AGE", help="Prune history older than this, in whole hours: 12h, 30d, 4w, or `none`.")
    ] = "",
    prefix: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PREFIX=AGE", help="Use a different age for keys with this prefix, such as audit/=52w. Repeatable."
        ),
    ] = None,
    remove_prefix: Annotated[
        list[str] | None, typer.Option(metavar="PREFIX", help="Remove the age of this prefix. Repeatable.")
    ] = None,
    replace: Annotated[bool, typer.Option("--replace", help="Remove the limits and ages that are not given.")] = False,
    none: Annotated[bool, typer.Option("--none", help="Keep all history.")] = False,
    unread_size: Annotated[
        str,
        typer.Option(
            metavar="BYTES", help="Keep up to this much more history for messages that subscriptions have not read."
        ),
    ] = "",
    keep: Annotated[
        list[str] | None, typer.Option(metavar="PREFIX", help="Never prune the history of this prefix. Repeatable.")
    ] = None,
    keep_topic: Annotated[
        list[str] | None, typer.Option(metavar="TOPIC", help="Never prune the messages of this topic. Repeatable.")
    ] = None,
    stop_keeping: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PREFIX", help="Let the policy prune a kept prefix, as this command lists it. Repeatable."
        ),
    ] = None,
) -> None:
    """Show or set the history retention policy, and show how much history is stored.

    The policy applies only to compacted revisions. They are pruned permanently on all members, oldest first. An
    option changes only what it names. --size also prunes a prefix that has an age, but never one that is kept.

    Examples:

    kvctl history retention

    kvctl history retention --size 10GB --age 30d

    kvctl history retention --age 7d --prefix audit/=52w --prefix locks/=1h

    kvctl history retention --keep accounts/ --keep-topic ledger
    """
    has_limits = any((size, age, prefix, remove_prefix))
    if none and has_limits:
        raise usage("history retention: --none cannot be combined with other options")
    if replace and not has_limits:
        raise usage("history retention: --replace needs the new limits; --none keeps all history")
    max_bytes = _parse_limit(size, parse_size)
    max_age = _parse_limit(age, parse_age)
    prefixes = _parse_prefixes(prefix or [])
    removed = set(map(os.fsencode, remove_prefix or []))
    if removed & prefixes.keys():
        raise usage("history retention: --prefix and --remove-prefix name the same prefix")

    await _change_kept(context, keep or [], keep_topic or [], stop_keeping or [])
    if unread_size:
        await context.client.set_unread_retention(parse_size(unread_size, "--unread-size"))
    if has_limits or none:  # --none sets a policy without limits
        retention = await context.client.set_history_retention(
            max_bytes, max_age, prefixes=prefixes, remove_prefixes=removed, replace=replace or none
        )
        if not none:
            say("Only compacted revisions are pruned; see `kvctl compact` and --auto-compaction-retention.")
    else:
        retention = await context.client.history_retention()

    if context.is_json:
        write_json(_retention_json(retention))
    else:
        _write_retention(retention)


async def _change_kept(context: Context, prefixes: list[str], topics: list[str], to_stop: list[str]) -> None:
    if not all(prefixes):
        raise usage("--keep needs a prefix; --none keeps the history of all keys")
    with as_usage("--keep-topic: "):
        to_keep = [os.fsencode(prefix) for prefix in prefixes] + [topic_key(topic) for topic in topics]
    for key in to_keep:
        await context.client.keep_history(key)
    for prefix in to_stop:
        if not prefix:
            raise usage("--stop-keeping needs a prefix")
        await context.client.stop_keeping_history(os.fsencode(prefix))


def _retention_json(retention: HistoryRetention) -> dict[str, Any]:
    prefixes = [{"prefix": base64_text(key), "age_seconds": _seconds(age)} for key, age in retention.prefixes.items()]
    kept = [
        {"prefix": base64_text(entry.prefix), "from_revision": entry.from_revision, "bytes": entry.size}
        for entry in retention.kept
    ]
    return {
        "size": retention.size,
        "age_seconds": _seconds(retention.age),
        "prefixes": prefixes,
        "whole_revision": retention.whole_revision,
        "unread_size": retention.unread_size,
        "is_default": retention.is_default,
        "bytes": retention.bytes,
        "first_revision": retention.first_revision,
        "first_time": retention.first_time_ns,
        "disk_bytes": retention.disk_bytes,
        "disk_full_seconds": _seconds(retention.disk_full),
        "kept": kept,
        "kept_bytes": retention.kept_bytes,
    }


def _seconds(duration: timedelta | None) -> int | None:
    return None if duration is None else int(duration.total_seconds())


def _write_retention(retention: HistoryRetention) -> None:
    write(f"retention: {_policy_text(retention)}")
    for key, age in retention.prefixes.items():
        write(f"  keys that begin with {quote(key)}: {_age_text(age)}")
    if retention.prefixes and retention.size is not None:
        write(f"  or less: the limit of {shown_size(retention.size)} prunes these keys too, unless you --keep them")
    for kept in retention.kept:
        write(f"kept: {quote(kept.prefix)} from revision {kept.from_revision}, {shown_size(kept.size)} compacted")
    first = revision_text(retention.first_revision, retention.first_time_ns)
    write(f"history takes {shown_size(retention.bytes)}, and begins at {first}")
    # `whole_revision` is the oldest revision that is retained for all keys.
    if retention.whole_revision > retention.first_revision:
        write(f"  the history of some keys begins later, at revision {retention.whole_revision} at most")
    write(f"this member's store takes {shown_size(retention.disk_bytes)} on disk")
    write(f"subscriptions can keep {shown_size(retention.unread_size)} more for their unread messages")
    if retention.disk_full is not None:
        has_limit = retention.size is not None or retention.age is not None
        advice = "enlarge it, or keep less" if has_limit else "set a retention policy: --size 10GB"
        write(f"its disk will be full in about {_age_text(retention.disk_full)}; {advice}")


def _parse_limit[T](text: str, parse: Callable[[str], T]) -> T | float | None:
    if not text:  # the option was omitted
        return None
    return math.inf if text == "none" else parse(text)


def parse_size(text: str, option_name: str = "--size") -> int:
    """Parse a size such as 10GB or 500MiB into bytes. Raises Failure."""
    with as_usage(f"{option_name} "):
        return parse_bytes(text)


def parse_age(text: str, option_name: str = "--age") -> timedelta:
    """Parse an age. Raises Failure.

    Only whole hours are accepted. A user may write 6m for six months, and reading that as six minutes would prune the
    history.
    """
    with suppress(ValueError, OverflowError):
        age = timedelta(seconds=parse_duration("".join(text.lower().split())))
        is_whole_hours = age % timedelta(hours=1) == timedelta(0)
        if is_whole_hours:
            return age
    raise usage(f"{option_name} must be a number of hours, days or weeks such as 12h, 30d or 4w, not {text!r}")


def _parse_prefixes(texts: list[str]) -> dict[bytes, timedelta]:
    ages = {}
    for text in texts:
        prefix, _, age = text.rpartition("=")
        if not prefix or os.fsencode(prefix) in ages:
            raise usage(f"--prefix takes PREFIX=AGE, such as audit/=52w, once per prefix; got {text!r}")
        ages[os.fsencode(prefix)] = parse_age(age, "the age of a prefix")
    return ages


def _policy_text(retention: HistoryRetention) -> str:
    bounds = []
    if retention.size is not None:
        bounds.append(shown_size(retention.size) + (" (the default)" if retention.is_default else ""))
    if retention.age is not None:
        bounds.append(_age_text(retention.age))

    if bounds:
        return " and ".join(bounds)
    if retention.prefixes:
        return "none, except for"  # the prefixes follow on the next lines
    return "none, everything is kept"


def _age_text(age: timedelta) -> str:
    hours = round(age.total_seconds() / 3600)
    return counted(hours, "hour") if hours < 48 else f"{round(hours / 24)} days"
