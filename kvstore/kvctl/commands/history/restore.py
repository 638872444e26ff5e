"""`kvctl history restore`: bring the keys under a prefix back to an earlier state.

The command reads the differences between the past and now, and reverses each. If config/color was red and is now blue,
the planned change has blue as its `before` and red as its `after`. If the key did not exist then, `after` is None, and
the key is deleted. `after_ttl` is 0 for no TTL, and None if the history does not know the TTL.
"""

import os
import sys
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from kvstore.client import errors
from kvstore.common.reserved import STREAM_KEYS, is_internal
from kvstore.kvctl.arguments import Yes
from kvstore.kvctl.changes import EMPTY_STORE_REVISION, at_arguments, point_option, revision_text
from kvstore.kvctl.commands.history.query import print_difference
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import counted, quote, say, text_of
from kvstore.kvctl.session import Session, SimpleOrJson

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.client.history import Difference

KEYS_MAX: Final = 10_000  # maximum keys per `history restore`; higher than any sensible --max-txn-ops


@dataclass(frozen=True, slots=True)
class _Point:
    """A point in the history, which can be either end of a `Client.diff`."""

    at: dict[str, Any]  # {"revision": 7} or {"time": ...}

    def as_start(self) -> dict[str, Any]:
        """Return the argument `from_revision` or `from_time`."""
        return {f"from_{unit}": value for unit, value in self.at.items()}

    def as_end(self) -> dict[str, Any]:
        """Return the argument `to_revision` or `to_time`."""
        return {f"to_{unit}": value for unit, value in self.at.items()}


@dataclass(frozen=True, slots=True)
class _Plan:
    changes: "list[Difference]"
    skipped: Counter[str]  # the number of keys that differ but are not restored, by reason
    past_revision: int  # the revision to restore
    past_time_ns: int
    current_revision: int  # the store's revision when the plan was made


async def history_restore(
    session: SimpleOrJson,
    prefix: Annotated[str, typer.Argument(help="Restore the keys with this prefix.", show_default=False)],
    at: Annotated[str, point_option("--at", "Restore the keys to this point")],
    yes: Yes = False,
) -> None:
    """Restore the keys under a prefix to an earlier state, in one transaction.

    The command prints the differences and prompts for confirmation. Lines that begin with - show the current value, and
    lines with + the restored value. Nothing is written if a key is written in the meantime. Keys that have a lease, or
    had one at that point, are skipped because a running program owns them. So are the keys of topics,
    subscriptions and stream versions. A key gets the TTL that it had, which starts again. A key that differs only in
    its TTL is listed and left alone. A workflow run does not repeat a step whose writes this undoes.

    If a key is deleted in the meantime, the others are restored, and the exit code is 1 if differences remain. A key
    whose TTL the history does not know is restored without one, with a warning. A revision includes the calls of
    `expire` up to the next revision, so give a time to go back before such a call. Only the first 10,000 keys are
    compared for their TTLs alone.

    Examples:

    kvctl history restore config/ --at "yesterday 18:00"

    kvctl history restore config/ --at 1234 --yes
    """
    if not yes and not sys.stdin.isatty():
        raise usage("history restore prompts for confirmation; add --yes when stdin is not a terminal")
    raw_prefix = os.fsencode(prefix)
    client = session.client
    past = _Point(at_arguments(at))  # parse it only once, since the meaning of "2h ago" changes

    plan = await _make_plan(client, raw_prefix, past)
    _print_plan(session, plan.changes, plan.skipped)
    await _report_ttl_differences(client, raw_prefix, past, plan.current_revision)
    point_text = revision_text(plan.past_revision, plan.past_time_ns)
    if not plan.changes:
        keys = "other keys" if plan.skipped else "keys"
        say(f"Nothing to restore: the {keys} have the values that they had at {point_text}")
        return

    await _confirm_and_commit(client, raw_prefix, plan, point_text, yes)
    await _check_nothing_remains(client, raw_prefix, plan)


async def _confirm_and_commit(client: "Client", prefix: bytes, plan: _Plan, point_text: str, yes: bool) -> None:
    # Fail before the prompt if the transaction is too large or not permitted.
    await _commit(client, prefix, plan, dry_run=True)
    if not yes:
        typer.confirm(f"Restore {_key_count(plan.changes)} to {point_text}?", abort=True, err=True)
    revision = await _commit(client, prefix, plan)
    say(f"Changed {_key_count(plan.changes)} in revision {revision}; `--at {revision - 1}` undoes this")


async def _check_nothing_remains(client: "Client", prefix: bytes, plan: _Plan) -> None:
    # The transaction's comparison cannot detect a key that was deleted since the plan was made, so plan again.
    remaining = await _make_plan(client, prefix, _Point({"revision": plan.past_revision}))
    if remaining.changes:
        raise Failure(
            f"{_key_count(remaining.changes)} more changed in the meantime: run the command again to restore them too"
        )


def _print_plan(session: Session, changes: "list[Difference]", skipped: Counter[str]) -> None:
    for reason, count in skipped.items():
        say(f"Keys skipped because they {reason}: {count}")
    for change in changes:
        print_difference(session, change)
        if change.after_ttl:
            say(f"  with a TTL of {change.after_ttl:.13g}s, which starts again")

    with_unknown_ttl = [change for change in changes if change.after and change.after_ttl is None]
    if with_unknown_ttl:
        say(f"Keys that get no TTL, because the history does not know whether they had one: {len(with_unknown_ttl)}")


async def _make_plan(client: "Client", prefix: bytes, past: _Point) -> _Plan:
    """Plan the changes that undo everything since a point. Raises Failure if they cannot be made."""
    diff = await client.diff(prefix, prefix=True, **past.as_start(), partial=True)  # it restores no messages
    changes: list[Difference] = []
    skipped: Counter[str] = Counter()
    async for difference in diff:
        if reason := _skip_reason(difference):
            skipped[reason] += 1
        elif len(changes) == KEYS_MAX:
            raise _too_large_error(f"more than {KEYS_MAX} keys")
        else:
            changes.append(_reversed(difference))

    _refuse_erased(changes)
    return _Plan(changes, skipped, diff.from_revision, diff.from_time_ns, diff.to_revision)


def _skip_reason(difference: "Difference") -> str | None:
    """Return the words that follow "Keys skipped because they", or None if the key is to be restored."""
    # Restoring a stream's version would make new events reuse the numbers of earlier events.
    if is_internal(difference.key) or difference.key.startswith(STREAM_KEYS):
        return "hold messages, offsets or stream versions"
    if any(kv is not None and kv.lease for kv in (difference.before, difference.after)):
        return "have or had a lease"
    return None


def _refuse_erased(changes: "list[Difference]") -> None:
    for change in changes:
        if change.after is not None and change.after.erased:
            raise Failure(
                f"the value that {quote(change.key)} had at that point has been erased, and nothing was restored: "
                "choose another point, or a prefix without this key"
            )


def _reversed(difference: "Difference") -> "Difference":
    from kvstore.client.history import Difference

    return Difference(
        before=difference.after,
        after=difference.before,
        before_ttl=difference.after_ttl,
        after_ttl=difference.before_ttl,
    )


async def _report_ttl_differences(client: "Client", prefix: bytes, past: _Point, current_revision: int) -> None:
    """Print the keys whose value is the same as at `past` but whose TTL differs. A diff omits such keys."""
    old_ttls = await _read_ttls(client, prefix, past)
    new_ttls = await _read_ttls(client, prefix, _Point({"revision": current_revision}))
    lines = []
    for (key, value_hash), old_ttl in old_ttls.items():
        new_ttl = new_ttls.get((key, value_hash))
        if new_ttl is not None and new_ttl != old_ttl:
            lines.append(f"  {text_of(key)}: {_ttl_text(old_ttl)} then, {_ttl_text(new_ttl)} now")

    if lines:
        say(f"Keys left alone because only their TTL differs: {len(lines)}; set it with `kvctl expire`")
        say("\n".join(lines))


async def _read_ttls(client: "Client", prefix: bytes, point: _Point) -> dict[tuple[bytes, int], float]:
    """Return the known TTLs at a point, as a mapping from (key, hash of the value) to seconds."""
    # A diff against the empty store lists every key with its TTL.
    diff = await client.diff(
        prefix, prefix=True, from_revision=EMPTY_STORE_REVISION, **point.as_end(), limit=KEYS_MAX, partial=True
    )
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


async def _commit(client: "Client", prefix: bytes, plan: _Plan, *, dry_run: bool = False) -> int:
    """Apply the plan if no key under the prefix has been put since it was made, and return the new revision.

    A dry run uses a comparison that is always false, so the server checks the request's size and the user's permissions
    but writes nothing.
    """
    from kvstore.client import txn

    revision_limit = 0 if dry_run else plan.current_revision + 1  # no revision is less than 0
    unchanged = txn.mod_revision(prefix, prefix=True).less(revision_limit)
    operations: list[txn.AnyRequest] = []
    for change in plan.changes:
        if change.after:
            operations.append(txn.put(change.key, change.after.value, ttl=change.after_ttl or None))
        else:
            operations.append(txn.delete(change.key))

    try:
        result = await client.txn(when=[unchanged], then=operations)
    except errors.RequestTooLarge:
        raise _too_large_error("values of this size") from None
    except errors.TooManyOperations:
        raise _too_large_error(_key_count(plan.changes)) from None
    if not result.succeeded and not dry_run:
        raise Failure("nothing was restored: a key has changed since the differences were read; run it again")
    return result.header.revision


def _key_count(changes: "list[Difference]") -> str:
    return counted(len(changes), "key")


def _too_large_error(what: str) -> Failure:
    return Failure(
        f"one transaction cannot change {what}, and nothing was restored: restore longer prefixes one after another, "
        "or raise the server's --max-txn-ops and --max-request-bytes"
    )
