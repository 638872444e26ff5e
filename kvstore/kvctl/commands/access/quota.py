"""`kvctl quota`: limits for prefixes and users."""

import os
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Final, TypeAlias

import typer

from kvstore.client.errors import ClientError, Unimplemented
from kvstore.common.sizes import parse_bytes
from kvstore.kvctl.context import Context, NoFields, SimpleOrJson
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import base64_text, duration, quote, say, size, write, write_json
from kvstore.kvctl.tables import show_table

if TYPE_CHECKING:
    from kvstore.client import Client, PrefixQuota, UserQuota

PREFIX_TITLES: Final = ("PREFIX", "BYTES", "KEYS")
USER_TITLES: Final = ("USER", "REQUESTS A SECOND", "WATCHES", "RATE LIMITED")
BYTES_MAX: Final = 2**63 - 1
COUNT_MAX: Final = 2**32 - 1

Prefix: TypeAlias = Annotated[
    str | None, typer.Option("--prefix", help="The prefix of the keys. An empty prefix means all keys.")
]
# The option is named --for-user, because --user is the user that kvctl logs in as.
User: TypeAlias = Annotated[
    str | None,
    typer.Option("--for-user", help="The user, or '*' for each other user except root and each anonymous connection."),
]


async def quota_set(
    context: NoFields,
    prefix: Prefix = None,
    for_user: User = None,
    max_bytes: Annotated[str | None, typer.Option(help="Size of the prefix's keys and values, such as 500MB.")] = None,
    max_keys: Annotated[int | None, typer.Option(min=0, max=BYTES_MAX, help="Number of the prefix's keys.")] = None,
    max_finished_bytes: Annotated[
        str | None,
        typer.Option(help="Size of the finished tasks under a prefix of queues. Beyond it, results are pruned."),
    ] = None,
    max_rate: Annotated[
        int | None, typer.Option(min=0, max=COUNT_MAX, help="The user's requests a second, on each member.")
    ] = None,
    max_watches: Annotated[
        int | None, typer.Option(min=0, max=COUNT_MAX, help="The user's open watches and streams, on each member.")
    ] = None,
) -> None:
    """Set the quota of a prefix or a user. Requires root.

    Limits that are not given stay unchanged, and 0 means no limit. A prefix without limits is only measured.

    Examples:

    kvctl quota set --prefix teams/a/ --max-bytes 1GB --max-keys 100000

    kvctl quota set --for-user alice --max-rate 500 --max-watches 100

    kvctl quota set --for-user '*' --max-rate 2000
    """
    _require_prefix_or_user("quota set", prefix, for_user)
    has_user_limits = max_rate is not None or max_watches is not None
    if prefix is not None:
        if has_user_limits:
            raise usage("quota set: --max-rate and --max-watches apply to a user; give --for-user")
        limit = byte_limit("quota set", max_bytes)
        finished_limit = byte_limit("quota set", max_finished_bytes, "--max-finished-bytes")
        async with _quota_client(context) as client:
            quota = await client.set_prefix_quota(
                os.fsencode(prefix), max_bytes=limit, max_keys=max_keys, max_finished_bytes=finished_limit
            )
        _write_quotas(context, prefixes=[quota], users=[])
        return

    assert for_user is not None
    if max_bytes is not None or max_keys is not None:
        raise usage("quota set: --max-bytes and --max-keys apply to a prefix; give --prefix")
    if max_finished_bytes is not None:
        raise usage("quota set: --max-finished-bytes applies to a prefix; give --prefix")
    if not has_user_limits:
        raise usage("quota set: give --max-rate or --max-watches")
    async with _quota_client(context) as client:
        user_quota = await client.set_user_quota(for_user, max_requests_per_second=max_rate, max_watches=max_watches)
    _write_quotas(context, prefixes=[], users=[user_quota])
    if for_user != "*":
        await warn_without_authentication(context, "a user's own limits")


async def warn_without_authentication(context: Context, what: str) -> None:
    # The command has already succeeded, so an error in this extra request must not make it fail.
    with suppress(ClientError):
        if not (await context.client.auth.status()).enabled:
            say(f"note: {what} apply only after `kvctl auth enable`")


async def quota_list(context: NoFields) -> None:
    """List the quotas with their usage.

    The watches and the rate-limited requests of a user are those of the member that responds.

    Examples:

    kvctl quota list -w table
    """
    async with _quota_client(context) as client:
        quotas = await client.quotas()
    _write_quotas(context, quotas.prefixes, quotas.users)


async def quota_remove(context: NoFields, prefix: Prefix = None, for_user: User = None) -> None:
    """Remove the quota of a prefix or a user. Requires root.

    Examples:

    kvctl quota remove --prefix teams/a/

    kvctl quota remove --for-user alice
    """
    _require_prefix_or_user("quota remove", prefix, for_user)
    async with _quota_client(context) as client:
        if prefix is not None:
            subject = f"prefix {quote(os.fsencode(prefix))}"
            removed = await client.remove_prefix_quota(os.fsencode(prefix))
        else:
            assert for_user is not None
            subject = f"user {quote(for_user.encode())}"
            removed = await client.remove_user_quota(for_user)
    if not removed:
        raise Failure(f"{subject} has no quota; `kvctl quota list` prints the quotas")
    context.show({"removed": True}, f"removed the quota of {subject}")


async def quota_cluster(
    context: SimpleOrJson,
    lower: Annotated[
        bool, typer.Option("--lower", help="Lower them to the present voters' settings, which may delete data.")
    ] = False,
) -> None:
    """Print or lower the limits by which the cluster deletes data.

    Each limit is the most generous setting that any voter has had. Lowering them requires root.

    Examples:

    kvctl quota cluster

    kvctl quota cluster --lower
    """
    async with _quota_client(context) as client:
        limits = await client.lower_cluster_limits() if lower else await client.cluster_limits()
    if limits is None:
        raise Failure(
            "the cluster has no limits: its quota would delete restored data; "
            "raise quota-backend-bytes, or accept the deletion with --lower"
        )
    retention = duration(limits.backup_log_retention) if limits.backup_log_retention else "none"
    context.show(
        asdict(limits),
        f"quota: {size(limits.quota_bytes)}",
        f"reclaiming: {'on' if limits.reclaims else 'off'}",
        f"backup log retention: {retention}",
    )


def _require_prefix_or_user(subcommand: str, prefix: str | None, user: str | None) -> None:
    if (prefix is None) == (user is None):
        raise usage(f"{subcommand}: give either --prefix or --for-user")


def byte_limit(subcommand: str, text: str | None, flag: str = "--max-bytes") -> int | None:
    """Parse a size. Return None if the flag was omitted."""
    if text is None:
        return None
    with suppress(ValueError, OverflowError):
        count = parse_bytes(text)
        # A size below one byte must not become 0, which means no limit.
        is_rounded_to_zero = count == 0 and any(digit in text for digit in "123456789")
        if 0 <= count <= BYTES_MAX and not is_rounded_to_zero:
            return count
    raise usage(f"{subcommand}: {flag} must be a size such as 10GB or 500MiB, not {text!r}")


@asynccontextmanager
async def _quota_client(context: Context) -> AsyncIterator[Client]:
    """Yield the context's client, and explain the error of a member that does not support quotas."""
    try:
        yield context.client
    except Unimplemented:
        raise Failure("this member has no quotas: it is etcd") from None


def _write_quotas(context: Context, prefixes: Sequence[PrefixQuota], users: Sequence[UserQuota]) -> None:
    prefix_rows = [_prefix_row(quota, context.is_for_people) for quota in prefixes]
    user_rows = list(map(_user_row, users))
    if context.is_json:
        encoded = [asdict(quota) | {"prefix": base64_text(quota.prefix)} for quota in prefixes]
        write_json({"prefixes": encoded, "users": list(map(asdict, users))})
    elif context.is_for_people:
        for titles, rows in ((PREFIX_TITLES, prefix_rows), (USER_TITLES, user_rows)):
            if rows:
                show_table(context, titles, rows)
    else:
        for prefix, used_bytes, keys in prefix_rows:
            write(f"prefix {prefix}: bytes {used_bytes}, keys {keys}")
        for user, rate, watches, limited in user_rows:
            write(f"user {user}: requests a second {rate}, watches {watches}, rate limited {limited}")


def _prefix_row(quota: PrefixQuota, is_for_people: bool) -> tuple[str, str, str]:
    keys = _usage_text(quota.used_keys, quota.max_keys, str)
    if quota.counting:
        keys += " (still counting)"

    sizes = _usage_text(quota.used_bytes, quota.max_bytes, size)
    if quota.backlog_bytes:
        sizes += f", backlog {_usage_text(quota.backlog_bytes, quota.max_bytes, size)}"
    # If finished tasks have no limit, their size is shown only to people, since scripts parse this line.
    if quota.max_finished_bytes or (is_for_people and quota.finished_bytes):
        sizes += f", finished tasks {_usage_text(quota.finished_bytes, quota.max_finished_bytes, size)}"
    return quote(quota.prefix), sizes, keys


def _user_row(quota: UserQuota) -> tuple[str, str, str, str]:
    rate = str(quota.max_requests_per_second or "unlimited")
    return quote(quota.user.encode()), rate, _usage_text(quota.watches, quota.max_watches, str), str(quota.rate_limited)


def _usage_text(used: int, limit: int, show: Callable[[int], str]) -> str:
    """Return a text such as "5 of 20 (25%)". A limit of 0 means no limit, so only the usage is shown."""
    if not limit:
        return show(used)
    return f"{show(used)} of {show(limit)} ({100 * used // limit}%)"
