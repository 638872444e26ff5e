import os
import re
from base64 import b64encode
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Annotated, Final

import typer

from kvstore.common.durations import parse_duration
from kvstore.kvctl.failures import usage
from kvstore.kvctl.formats import quote, write, write_json
from kvstore.kvctl.formats import size as shown_size
from kvstore.kvctl.history import revision_text
from kvstore.kvctl.session import Session
from kvstore.kvctl.settings import WriteOut

if TYPE_CHECKING:
    from kvstore.client.history import HistoryBudget

_SIZE: Final = re.compile(r"(\d+(?:\.\d+)?) ?([kmgt]?)(i?)b?", re.IGNORECASE)


async def history_budget(
    session: Session,
    size: Annotated[str, typer.Option(metavar="BYTES", help="Forget what exceeds this size: 10GB; 0: all.")] = "",
    age: Annotated[str, typer.Option(metavar="AGE", help="Forget what is older: 12h, 30d or 4w.")] = "",
    prefix: Annotated[
        list[str] | None,
        typer.Option(metavar="PREFIX=AGE", help="Give these keys another age: audit/=52w. May be repeated."),
    ] = None,
    none: Annotated[bool, typer.Option("--none", help="Keep everything.")] = False,
) -> None:
    """Show how much of the history is kept, since when, and what it takes; or change how much is kept.

    Only what a compaction has hidden counts, and is forgotten: the oldest first, on all members, and for ever.

    Examples:

    kvctl history budget

    kvctl history budget --size 10GB --age 30d

    kvctl history budget --age 7d --prefix audit/=52w --prefix locks/=1h
    """
    session.simple_or_json("history budget")
    if none and (size or age or prefix):
        raise usage("history budget: --none keeps everything; give it alone")
    async with session.client() as client:
        if size or age or prefix or none:
            found = await client.set_history_budget(
                None if not size else parse_size(size),
                None if not age else parse_age(age),
                prefixes=_parse_prefixes(prefix or []),
            )
        else:
            found = await client.history_budget()
    if session.write_out is WriteOut.JSON:
        write_json(
            {
                "size": found.size,
                "age_seconds": None if found.age is None else int(found.age.total_seconds()),
                "prefixes": [
                    {"prefix": b64encode(key).decode(), "age_seconds": int(own.total_seconds())}
                    for key, own in found.prefixes.items()
                ],
                "whole_revision": found.whole_revision,
                "is_default": found.is_default,
                "bytes": found.bytes,
                "first_revision": found.first_revision,
                "first_time": found.first_time_ns,
                "disk_bytes": found.disk_bytes,
                "disk_full_seconds": None if found.disk_full is None else int(found.disk_full.total_seconds()),
            }
        )
        return
    write(f"budget: {_budget_text(found)}")
    for key, own in found.prefixes.items():
        write(f"  keys that begin with {quote(key)}: {_age_text(own)}")
    write(f"history takes {shown_size(found.bytes)}, and begins at {revision_text(*_begin(found))}")
    if found.whole_revision > found.first_revision:
        write(f"  that of some keys begins later, at revision {found.whole_revision} at most")
    write(f"this member's store takes {shown_size(found.disk_bytes)} on disk")
    if found.disk_full is not None:
        write(f"its disk will be full in about {_age_text(found.disk_full)}; set a budget: --size 10GB")


def parse_size(text: str) -> int:
    """Raises Failure."""
    found = _SIZE.fullmatch(text.strip())
    if found is None:
        raise usage(f"--size is a number of bytes such as 10GB or 500MiB, not {text!r}")
    return int(float(found[1]) * (1024 if found[3] else 1000) ** " kmgt".index(found[2].lower() or " "))


def parse_age(text: str, what: str = "--age") -> timedelta:
    """Raises Failure. Only whole hours are accepted: a user who writes 6m for six months must not lose history."""
    with suppress(ValueError, OverflowError):
        age = timedelta(seconds=parse_duration(text.strip().lower()))
        if not age % timedelta(hours=1):
            return age
    raise usage(f"{what} is a number of hours, days or weeks such as 12h, 30d or 4w, not {text!r}")


def _parse_prefixes(texts: list[str]) -> dict[bytes, timedelta]:
    found = {}
    for text in texts:
        prefix, _, age = text.rpartition("=")
        if not prefix or os.fsencode(prefix) in found:
            raise usage(f"--prefix names each prefix once, with its age, such as audit/=52w; not {text!r}")
        found[os.fsencode(prefix)] = parse_age(age, "the age of a prefix")
    return found


def _budget_text(found: "HistoryBudget") -> str:
    bounds = [shown_size(found.size)] if found.size is not None else []
    if found.age is not None:
        bounds.append(_age_text(found.age))
    unbounded = "none, except for" if found.prefixes else "none, everything is kept"
    return (" and ".join(bounds) or unbounded) + (" (the default)" if found.is_default else "")


def _age_text(age: timedelta) -> str:
    hours = round(age.total_seconds() / 3600)
    return f"{hours} hour{'s' * (hours != 1)}" if hours < 48 else f"{round(hours / 24)} days"


def _begin(found: "HistoryBudget") -> tuple[int, int]:
    return found.first_revision, found.first_time_ns
