"""Shows a plan, asks the user, and commits it."""

import difflib
import re
import sys
import time
from collections.abc import Iterator
from itertools import islice
from typing import Annotated, Final, TypeAlias

import typer

from kvstore.cli.progress import Progress
from kvstore.client.types import KeyValue
from kvstore.kvctl.applying.commits import CHANGED_MEANWHILE, Commit
from kvstore.kvctl.applying.edits import Edit
from kvstore.kvctl.applying.plans import Plan
from kvstore.kvctl.context import Context
from kvstore.kvctl.failures import Failure
from kvstore.kvctl.formats import counted, escaped, present, say, size, text_of, write, write_json
from kvstore.kvctl.printers import kv_json

LINES_MAX: Final = 10_000  # matching lines takes quadratic time at worst, so longer values are shown whole
BINARY_BYTES_SHOWN: Final = 200

InParts: TypeAlias = Annotated[
    bool, typer.Option("--in-parts", help="Allow several revisions, for a change beyond one request. Puts come first.")
]


def show(context: Context, plan: Plan) -> None:
    for reason, count in plan.skipped.items():
        say(f"Keys skipped because they {reason}: {count}")
    for edit in plan.edits:
        before_ttl = _seconds_until(edit.before_deadline) or edit.before_ttl
        after_ttl = _seconds_until(edit.after_deadline) or edit.after_ttl
        if context.is_json:
            ttls = present(before_ttl=before_ttl, after_ttl=after_ttl)
            write_json({"before": kv_json(edit.before), "after": kv_json(edit.after), **ttls})
            continue
        write("\n".join(_edit_lines(edit)))
        if after_ttl:
            say(f"  with a TTL of {after_ttl:.13g}s")
        elif before_ttl and edit.after:
            say("  without its TTL")


def summary(plan: Plan) -> str:
    added = sum(edit.before is None for edit in plan.edits)
    deleted = sum(edit.after is None for edit in plan.edits)
    return f"{added} to add, {len(plan.edits) - added - deleted} to change, {deleted} to delete"


def _seconds_until(deadline: float | None) -> float | None:
    return deadline and round(deadline - time.time(), 3)


def _edit_lines(edit: Edit) -> Iterator[str]:
    before = _text_lines(edit.before)
    after = _text_lines(edit.after)
    if before is None or after is None or before == after or max(len(before), len(after)) <= 1:
        for sign, kv in (("-", edit.before), ("+", edit.after)):
            if kv:
                is_shown = len(kv.value) <= BINARY_BYTES_SHOWN or not _is_binary(kv.value)
                value = text_of(kv.value) if is_shown else f"({size(len(kv.value))} of binary data)"
                yield f"{sign} {text_of(kv.key)}\t{value}"
        return

    sign = "+" if edit.before is None else "-" if edit.after is None else "~"
    yield f"{sign} {text_of(edit.key)}"
    for line in islice(difflib.unified_diff(before, after), 2, None):  # the first two lines would name files
        yield "    " + escaped(line.removesuffix("\n"))
        if not line.endswith("\n"):
            yield "    \\ No newline at the end"


def _is_binary(value: bytes) -> bool:
    return b"\0" in value or value.decode(errors="ignore").encode() != value


def _text_lines(kv: KeyValue | None) -> list[str] | None:
    """Return the value's lines with their ends, or None if it cannot be compared by lines."""
    value = kv.value if kv else b""
    if _is_binary(value) or value.count(b"\n") > LINES_MAX:
        return None
    return re.findall(r"[^\n]*\n|[^\n]+", value.decode())


async def confirm_and_commit(context: Context, plan: Plan, question: str, *, yes: bool, in_parts: bool) -> None:
    """Commit a plan that has been shown."""
    commit = Commit(context.client, plan, in_parts=in_parts)
    sys.stdout.flush()  # if the differences cannot be shown, nothing is written
    if not yes:
        await commit.rehearse()
        typer.confirm(f"{question} ({summary(plan)})?", abort=True, err=True)
        # The commit would notice a delete only after it has written, and most time passes at the prompt.
        if (await context.client.get(*plan.keys, count_only=True)).count != plan.count:
            raise Failure(f"nothing was written: {CHANGED_MEANWHILE}")
    if in_parts:
        with Progress("write", len(plan.edits)) as progress:
            await commit.run(progress.advance)
    else:
        await commit.run(lambda _: None)

    first = commit.revisions[0]
    last = commit.revisions[-1]
    revisions = f"revision {first}" if first == last else f"revisions {first} to {last}"
    say(f"Changed {counted(len(plan.edits), 'key')} in {revisions}; `history restore --at {first - 1}` undoes this")
    if commit.deleted_meanwhile:
        deleted = counted(commit.deleted_meanwhile, "key")
        raise Failure(f"somebody else deleted {deleted} meanwhile, so differences may remain; run the command again")
