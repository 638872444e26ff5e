"""`kvctl history restore`: bring keys back to an earlier state. See kvstore/kvctl/applying."""

import os
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from kvstore.kvctl.applying.plans import plan_past
from kvstore.kvctl.applying.review import InParts, confirm_and_commit, show, summary
from kvstore.kvctl.arguments import Yes, require_terminal
from kvstore.kvctl.changes import EMPTY_STORE_REVISION, at_arguments, point_option, revision_text
from kvstore.kvctl.context import SimpleOrJson
from kvstore.kvctl.copying import KeyRange
from kvstore.kvctl.failures import usage
from kvstore.kvctl.formats import counted, quote, say, text_of

if TYPE_CHECKING:
    from kvstore.client import Client

KEYS_MAX: Final = 10_000  # how many keys are compared for their TTLs alone


async def history_restore(
    context: SimpleOrJson,
    name: Annotated[str, typer.Argument(help="A prefix that ends in /, or a key.", show_default=False)],
    at: Annotated[str, point_option("--at", "Restore the keys to this point")],
    is_prefix: Annotated[
        bool | None, typer.Option("--prefix/--exact", help="Whether NAME is a prefix or one key.", show_default=False)
    ] = None,
    yes: Yes = False,
    in_parts: InParts = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Print the differences, and write nothing.")] = False,
) -> None:
    """Restore a key, or the keys under a prefix, to an earlier state, in one revision.

    The command prints the differences and prompts for confirmation. Lines that begin with - show the current value, and
    lines with + the restored value. Nothing is written if a key is put in the meantime. Keys that have a lease, or
    had one at that point, are skipped because a running program owns them. So are the store's own keys under kvstore/.
    A workflow run does not repeat a step whose writes this undoes.

    A key gets the TTL that it had, which starts again. If the history does not know it, the key gets none, with a
    warning. A key that differs only in its TTL is listed and left alone; only the first 10,000 keys are compared for
    that. A revision includes the calls of `expire` up to the next revision, so give a time to go back before such a
    call.

    Examples:

    kvctl history restore config/ --at "yesterday 18:00"

    kvctl history restore config/timeout --exact --at 1234 --yes
    """
    require_terminal("history restore", yes=yes or dry_run)
    key = os.fsencode(name)
    if is_prefix is False and not key:
        raise usage("history restore: --exact requires a key")
    keys = KeyRange(key, key + b"\0") if is_prefix is False else KeyRange.of_prefix(key)
    past = at_arguments(at)  # parse it only once, since the meaning of "2h ago" changes

    plan, diff = await plan_past(context.client, keys, {f"from_{unit}": value for unit, value in past.items()})
    other_key = next((edit.key for edit in plan.edits if edit.key != key), None)
    if other_key and is_prefix is None and not name.endswith("/"):
        raise usage(f"as a prefix, {quote(key)} also restores {quote(other_key)}; add --prefix, or --exact for one key")

    show(context, plan)
    if unknown := sum(edit.after is not None and edit.after_ttl is None for edit in plan.edits):
        say(f"Keys that get no TTL, because the history does not know whether they had one: {unknown}")
    await _report_ttl_differences(context.client, keys, past, plan.revision)

    point = revision_text(diff.from_revision, diff.from_time_ns)
    if not plan.edits:
        say(f"Nothing to restore: the {'other ' if plan.skipped else ''}keys have the values that they had at {point}")
    elif dry_run:
        say(f"Nothing was written. Keys to restore to {point}: {summary(plan)}")
    else:
        if in_parts:  # a time such as "2h ago" would select another revision in the next run
            say(f"If this is interrupted, run it again with `--at {diff.from_revision}`")
        question = f"Restore {counted(len(plan.edits), 'key')} to {point}"
        await confirm_and_commit(context, plan, question, yes=yes, in_parts=in_parts)


async def _report_ttl_differences(client: Client, keys: KeyRange, past: dict[str, Any], current_revision: int) -> None:
    """Print the keys whose value is the same as at `past` but whose TTL differs. A diff omits such keys."""
    old_ttls = await _read_ttls(client, keys, past)
    new_ttls = await _read_ttls(client, keys, {"revision": current_revision})
    lines = []
    for (key, value_hash), old_ttl in old_ttls.items():
        new_ttl = new_ttls.get((key, value_hash))
        if new_ttl is not None and new_ttl != old_ttl:
            lines.append(f"  {text_of(key)}: {_ttl_text(old_ttl)} then, {_ttl_text(new_ttl)} now")

    if lines:
        say(f"Keys left alone because only their TTL differs: {len(lines)}; set it with `kvctl expire`")
        say("\n".join(lines))


async def _read_ttls(client: Client, keys: KeyRange, point: dict[str, Any]) -> dict[tuple[bytes, int], float]:
    """Return the known TTLs at a point, as a mapping from (key, hash of the value) to seconds."""
    # A diff against the empty store lists every key with its TTL.
    end = {f"to_{unit}": value for unit, value in point.items()}
    diff = await client.diff(*keys, from_revision=EMPTY_STORE_REVISION, **end, limit=KEYS_MAX, partial=True)
    ttls = {}
    async for difference in diff:
        kv = difference.after
        if kv and difference.after_ttl is not None:
            ttls[kv.key, hash(kv.value)] = difference.after_ttl
    if diff.items.more:
        say(f"Only the TTLs of the first {KEYS_MAX} keys of revision {diff.to_revision} were compared")
    return ttls


def _ttl_text(ttl: float) -> str:
    return f"TTL {ttl:.13g}s" if ttl else "no TTL"
