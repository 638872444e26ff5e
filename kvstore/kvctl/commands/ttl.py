"""The subcommands for TTLs on keys and for counters: ttl, expire and increment."""

import os
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated

import typer

from kvstore.client.types import ExpireResult, IncrementResult, TtlResult
from kvstore.kvctl.arguments import IdempotencyKey
from kvstore.kvctl.context import Context, NoTable
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.printers import write_result
from kvstore.settings.values import seconds

if TYPE_CHECKING:
    from kvstore.client.txn import AnyRequest

Key = Annotated[str, typer.Argument(help="The key.")]


def parse_ttl(text: str | None, origin: str) -> float | None:
    """Parse a TTL into seconds, or return None if it was omitted. `origin` names the option in error messages."""
    if text is None:
        return None
    duration = seconds(text, origin)
    if duration <= 0:
        raise usage(f"{origin}: must be more than 0")
    return duration


def new_ttl(text: str | None, persist: bool) -> float | None:
    """Return the TTL that the arguments of `expire` specify, or None for --persist."""
    has_duration = text is not None
    if persist == has_duration:  # both were given, or neither was
        raise usage("expire: give either a duration or --persist")
    return parse_ttl(text, "expire")


async def _run(context: Context, operation: AnyRequest, key: str) -> None:
    """Run the operation in a txn, because a txn's result has the header that the JSON output needs."""
    txn_result = await context.client.txn(then=[operation])
    result = replace(txn_result.responses[0], header=txn_result.header)
    if isinstance(result, ExpireResult | TtlResult) and not result.exists:
        raise Failure(f"there is no key {key}")
    write_result(result, context.write_out)


async def ttl(context: NoTable, key: Key) -> None:
    """Print the seconds until a key expires, or "no TTL". Fails if the key does not exist.

    Example:

    kvctl ttl sessions/7
    """
    from kvstore.client import txn

    await _run(context, txn.ttl(os.fsencode(key)), key)


async def expire(
    context: NoTable,
    key: Key,
    duration: Annotated[str | None, typer.Argument(help="The new TTL, such as 30s or 12h.")] = None,
    persist: Annotated[bool, typer.Option("--persist", help="Remove the TTL, so that the key stays.")] = False,
) -> None:
    """Set, renew or remove the TTL of a key. Fails if the key does not exist.

    Examples:

    kvctl expire sessions/7 30m

    kvctl expire sessions/7 --persist
    """
    from kvstore.client import txn

    await _run(context, txn.expire(os.fsencode(key), new_ttl(duration, persist)), key)


async def increment(
    context: NoTable,
    key: Key,
    by: Annotated[int, typer.Option(help="The amount to add, which may be negative.")] = 1,
    minimum: Annotated[int | None, typer.Option(help="Fail if the new number would be below this.")] = None,
    maximum: Annotated[int | None, typer.Option(help="Fail if the new number would be above this.")] = None,
    ttl: Annotated[str | None, typer.Option(help="The key's TTL if this command creates it, such as 1m.")] = None,
    idempotency_key: IdempotencyKey = None,
) -> None:
    """Add to the number in a key, and print the new number. A missing key counts as 0.

    Examples:

    kvctl increment visits

    kvctl increment stock/apples --by -3 --minimum 0
    """
    from kvstore.client import txn

    ttl_seconds = parse_ttl(ttl, "increment: --ttl")
    operation = txn.increment(os.fsencode(key), by, minimum=minimum, maximum=maximum, ttl=ttl_seconds)
    # Unlike `_run`, this sends a plain increment. Wrapped in a txn, the request would not count as a repeat of another
    # client's increment with the same idempotency key.
    response = await context.client._increment(operation, idempotency_key)
    write_result(IncrementResult.of(response), context.write_out)
