"""`kvctl history erase` and `erasures`: permanently remove past values, and report each member's progress.

Erasures are numbered from 1. Once an erasure is committed, each member rewrites its files in the background.
"""

import asyncio
import os
import time
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from kvstore.client.types import prefix_end
from kvstore.common.times import shown_ns
from kvstore.kvctl.arguments import Prefix, Yes, require_terminal
from kvstore.kvctl.context import Context, NoFields, SimpleOrJson
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import base64_text, counted, escaped, flush, quote, say, write, write_json
from kvstore.kvctl.tables import show_table
from kvstore.settings.values import seconds

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.client.history.erasure import EraseResult, Erasure, ErasureProgress, Erasures

ERASURE_TITLES: Final = ("NUMBER", "TIME", "USER", "KEYS", "VALUES")
POLL_SECONDS: Final = 0.25
PROBLEM_SECONDS: Final = 3.0  # `erase` gives up when all unfinished members have reported a problem for this long
# Scripts match the beginning of this line.
_FINISHED_MESSAGE: Final = (
    "No file of any member holds the erased values, except for earlier backups and copies in tasks"
)
_COPIES_NOTE: Final = (
    "A task's arguments, result, error or journal may hold a copy. `kvctl task delete --erase` removes it."
)

Wait = Annotated[str, typer.Option(metavar="DURATION", help="Wait at most this long for the members to finish.")]


async def history_erase(
    context: SimpleOrJson,
    key: Annotated[str, typer.Argument(help="The key whose past values are erased.", show_default=False)],
    prefix: Prefix = False,
    yes: Yes = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only print what would be erased.")] = False,
    wait: Wait = "30m",
) -> None:
    """Permanently erase a key's overwritten and deleted values from the history and from all members' files.

    A key's current value is not erased, so delete or overwrite it first. The command prints what it will erase, prompts
    for confirmation, and waits until all members have rewritten their files. If one has not finished, for example
    because it is down, the exit code is 1. That member finishes by itself, which `kvctl history erasures` shows.
    Existing backups and the log in a --backup-url keep the values. Without that URL, the log in a member's --backup-dir
    is replaced, so earlier points in time can no longer be restored from it.

    A copy of a value in a task or in a workflow run's journal is not erased; see `kvctl task delete --erase`.

    Examples:

    kvctl history erase db/password

    kvctl history erase customers/4711/ --prefix --yes
    """
    if not key:
        raise usage("history erase: KEY must not be empty")
    wait_seconds = seconds(wait, "--wait")
    require_terminal("history erase", yes=yes or dry_run)
    raw_key = os.fsencode(key)
    plan = await context.client.erase_history(raw_key, prefix=prefix, dry_run=True)
    for line in _plan_lines(plan):
        say(line)
    if dry_run:
        context.show(_result_json(plan))
        return
    if not yes:
        typer.confirm("Erase permanently?", abort=True, err=True)
    # The plan's revision limits the erasure to what the user has seen.
    result = await context.client.erase_history(raw_key, prefix=prefix, revision=plan.erasure.revision)
    number = result.erasure.number
    status = await wait_for_erasure(context.client, number, wait_seconds)
    context.show(_result_json(result) | members_json(status, number))
    report_outcome(context, status, number)
    if result.kept:
        say(f"The current value of {counted(result.kept, 'key')} was not erased, even if it equals a past one.")


async def history_erasures(context: NoFields, wait: Wait = "0s") -> None:
    """Print who erased what and when, and whether any member's files may still hold erased values.

    The exit code is 1 if a member has not finished or cannot be reached.

    Examples:

    kvctl history erasures

    kvctl history erasures --wait 10m
    """
    wait_seconds = seconds(wait, "--wait")
    status = await context.client.erasures()
    erasures = await _read_all_pages(context.client, first_page=status)
    newest_number = len(erasures)
    if wait_seconds and status.pending(newest_number):
        status = await _poll_members(context.client, newest_number, timeout=wait_seconds, problem_seconds=wait_seconds)
    if context.is_json:
        document = {"erasures": [_erasure_json(erasure) for erasure in reversed(erasures)]}
        write_json(document | members_json(status, newest_number))
    elif context.is_for_people:
        show_table(context, ERASURE_TITLES, map(_erasure_row, reversed(erasures)))
    else:
        for erasure in reversed(erasures):
            write("\t".join(_erasure_row(erasure)))
    if erasures:
        report_outcome(context, status, newest_number)
    else:
        say("Nothing has been erased")


async def _read_all_pages(client: Client, first_page: Erasures) -> list[Erasure]:
    """Return all erasures, from the newest down to number 1."""
    erasures = list(first_page.erasures)
    while erasures and erasures[-1].number > 1:
        page = await client.erasures(before=erasures[-1].number)
        erasures += page.erasures
    return erasures


def _erasure_row(erasure: Erasure) -> tuple[str, ...]:
    user = quote(erasure.user.encode()) if erasure.user else "(authentication off)"
    time_text = shown_ns(erasure.time_ns)
    return str(erasure.number), time_text, user, _keys_text(erasure), f"up to revision {erasure.revision}"


def _plan_lines(plan: EraseResult) -> list[str]:
    at_least = "at least " if plan.more else ""  # the member stopped counting early
    keys = _keys_text(plan.erasure)
    if plan.values or plan.more:
        lines = [f"To erase: {at_least}{counted(plan.values, 'past value')} of {keys}"]
    else:
        lines = [f"The history has no past values of {keys}. Erasing still removes any that linger in files."]
    if plan.erasure.range_end:  # the erasure covers more than one key
        lines += _key_lines(plan.first_keys, plan.keys, at_least)
    if plan.kept:
        lines.append(f"NOT erased: the current value of {at_least}{counted(plan.kept, 'key')}")
        lines += _key_lines(plan.first_kept, plan.kept, at_least)
        lines.append("To erase a current value, first delete or overwrite its key.")
    return [*lines, "Members that ship their log to a --backup-dir lose all earlier points in time there."]


def _key_lines(keys: tuple[bytes, ...], count: int, at_least: str) -> list[str]:
    lines = [f"  {quote(key)}" for key in keys]
    if count > len(keys):
        lines.append(f"  and {at_least}{counted(count - len(keys), 'other key')}")
    return lines


def _keys_text(erasure: Erasure) -> str:
    if not erasure.range_end:
        return f"the key {quote(erasure.key)}"
    if erasure.range_end == prefix_end(erasure.key):
        return f"the keys with the prefix {quote(erasure.key)}"
    return f"the keys from {quote(erasure.key)} to {quote(erasure.range_end)}"


async def wait_for_erasure(client: Client, number: int, timeout: float) -> Erasures:
    say(f"Erasure {number} is committed. It goes on without this command; `kvctl history erasures` shows how far.")
    return await _poll_members(client, number, timeout, PROBLEM_SECONDS)


async def _poll_members(client: Client, number: int, timeout: float, problem_seconds: float) -> Erasures:
    """Poll until erasure `number` is finished, `timeout` seconds have passed, or the unfinished members are stuck.

    problem_seconds: the unfinished members count as stuck once all of them have reported a problem for this long.
    """
    began = last_progress_at = time.monotonic()
    previous_lines: set[str] = set()
    while True:
        status = await client.erasures()
        now = time.monotonic()
        pending = status.pending(number)
        if any(not member.problem for member in pending):
            last_progress_at = now
        has_timed_out = now - began >= timeout
        is_stuck = now - last_progress_at >= problem_seconds
        if not pending or has_timed_out or is_stuck:
            return status

        lines = [f"  {_progress_text(member)}" for member in pending]
        for line in lines:
            if line not in previous_lines:
                say(line)
        previous_lines = set(lines)
        await asyncio.sleep(POLL_SECONDS)


def _progress_text(member: ErasureProgress) -> str:
    return escaped(f"{member.name}: {member.problem or member.activity or 'catching up with the cluster'}")


def report_outcome(
    context: Context,
    status: Erasures,
    number: int,
    finished_message: str = _FINISHED_MESSAGE,
    copies_note: str = _COPIES_NOTE,
) -> None:
    """Print that all members have finished erasure `number`, and where copies of the values may remain.

    Raises Failure if a member has not finished.
    """
    if pending := status.pending(number):
        flush()
        raise Failure(
            f"{len(pending)} of {counted(len(status.members), 'member')} may still hold erased values "
            f"({'; '.join(map(_progress_text, pending))}). To check again, run `kvctl history erasures --wait 10m`"
        )
    if not context.is_json:
        members = counted(len(status.members), "member")
        write(f"{finished_message} ({members} confirmed)")
    say("Backups include old timelines, the files in a member's --backup-dir, and the log in a --backup-url.")
    say(copies_note)


def _erasure_json(erasure: Erasure) -> dict[str, Any]:
    return asdict(erasure) | {"key": base64_text(erasure.key), "range_end": base64_text(erasure.range_end)}


def _result_json(result: EraseResult) -> dict[str, Any]:
    counts = {"values": result.values, "keys": result.keys, "kept": result.kept, "more": result.more}
    return {"erasure": _erasure_json(result.erasure)} | counts


def members_json(status: Erasures, number: int) -> dict[str, Any]:
    return {"members": [asdict(member) for member in status.members], "finished": not status.pending(number)}
