"""`kvctl team`: create a role and quotas for the keys, queues, topics and subscriptions that bear a team's name.

Each step appends what it has changed to the list `changes`, which is printed even if a later step fails.
"""

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple

import typer

from kvstore.client.types import prefix_end
from kvstore.common.reserved import QUEUE_KEYS, STREAM_KEYS, SUBSCRIPTION_KEYS, TOPIC_KEYS
from kvstore.kvctl.commands.access.quota import BYTES_MAX, COUNT_MAX, byte_limit, warn_without_authentication
from kvstore.kvctl.context import Context, SimpleOrJson
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import escaped, quote, say

if TYPE_CHECKING:
    from kvstore.client import PrefixQuota, UserQuota

_NAME: Final = re.compile(r"[\w-]{1,64}", re.ASCII)  # with a dot or a slash, one team's prefix could cover another's


class _Limits(NamedTuple):
    """The limits of a prefix. A limit that is None stays unchanged."""

    max_bytes: int | None = None
    max_keys: int | None = None
    max_finished_bytes: int | None = None

    @staticmethod
    def of(quota: PrefixQuota) -> _Limits:
        return _Limits(quota.max_bytes, quota.max_keys, quota.max_finished_bytes)


async def team_set(
    context: SimpleOrJson,
    name: Annotated[str, typer.Argument(help="The team, which is also the name of its role.")],
    users: Annotated[
        list[str] | None, typer.Argument(help="Existing users who get the role.", show_default=False)
    ] = None,
    max_bytes: Annotated[
        str | None, typer.Option(help="Size under each of its prefixes. All its queues count together.")
    ] = None,
    max_keys: Annotated[
        int | None,
        typer.Option(min=0, max=BYTES_MAX, help="Keys under each prefix. A message id is one for 10 to 20 minutes."),
    ] = None,
    max_finished_bytes: Annotated[
        str | None,
        typer.Option(help="Size of its finished tasks, beyond which results are pruned. Follows --max-bytes if equal."),
    ] = None,
    max_rate: Annotated[
        int | None, typer.Option(min=0, max=COUNT_MAX, help="Requests a second of each of USERS, on each member.")
    ] = None,
    max_watches: Annotated[
        int | None,
        typer.Option(min=0, max=COUNT_MAX, help="Open watches and streams of each of USERS, on each member."),
    ] = None,
) -> None:
    """Give a team the keys and queues under NAME/, and the queues, topics and subscriptions named NAME.ANYTHING.

    Prints each change, and is safe to repeat. It revokes nothing, and limits that are not given stay unchanged. 0 means
    no limit. Requires root.

    Example:

    kvctl team set shop ann --max-bytes 500MB --max-rate 2000
    """
    if not _NAME.fullmatch(name) or name in ("root", "kvstore"):
        raise usage(f"team set: a name has 1 to 64 letters, digits, - and _, and is not root or kvstore: {name!r}")
    has_user_limits = max_rate is not None or max_watches is not None
    users = list(dict.fromkeys(users or ()))  # without duplicates, in order
    if has_user_limits and not users:
        raise usage("team set: --max-rate and --max-watches apply to users; name them after the team")
    limits = _Limits(
        max_bytes=byte_limit("team set", max_bytes),
        max_keys=max_keys,
        max_finished_bytes=byte_limit("team set", max_finished_bytes, "--max-finished-bytes"),
    )

    existing_users = await context.client.auth.user_list()
    if missing := set(users) - set(existing_users.names):
        raise Failure(f"there is no user {escaped(min(missing))}, so nothing was changed; see `kvctl user add`")

    prefixes = _prefixes(name)
    changes: list[str] = []
    try:
        # Quotas come first, so that the team never has its permissions without its limits.
        before = await context.client.quotas()
        await _limit_prefixes(context, prefixes, limits, before.prefixes, changes)
        if has_user_limits:
            await _limit_users(context, users, max_rate, max_watches, before.users, changes)
        if missing_flag := await _missing_queue_limit(context, name):
            prefixes.remove(QUEUE_KEYS + f"{name}/".encode())
            say(f"note: to grant the queues under {name}/ too, give {missing_flag}")
        await _grant(context, name, prefixes, users, changes)
    except BaseException:
        context.show({"changes": changes}, *changes)
        raise

    lines = changes or [f"the team {name} is up to date"]
    context.show({"changes": changes}, *lines)
    await warn_without_authentication(context, "the team's permissions")


def _prefixes(team: str) -> list[bytes]:
    """Return the key prefixes that belong to the team.

    Queues, topics, subscriptions and streams get their permissions and quotas through reserved key prefixes.
    """
    keys = f"{team}/".encode()
    names = f"{team}.".encode()
    queues = [QUEUE_KEYS + names, QUEUE_KEYS + keys]  # Celery puts one prefix before both its keys and its queues
    return [keys, *queues, TOPIC_KEYS + names, SUBSCRIPTION_KEYS + names, STREAM_KEYS + keys]


async def _missing_queue_limit(context: Context, team: str) -> str:
    """Return the flag of a limit that the queues NAME.* have and NAME/* lack, as after release 0.6, or ""."""
    limits = {quota.prefix: _Limits.of(quota) for quota in (await context.client.quotas()).prefixes}
    dotted, slashed = (limits.get(QUEUE_KEYS + f"{team}{mark}".encode(), _Limits()) for mark in "./")
    if dotted.max_bytes and not slashed.max_bytes:
        return "--max-bytes"
    return "--max-finished-bytes" if dotted.max_finished_bytes and not slashed.max_finished_bytes else ""


async def _limit_users(
    context: Context,
    users: list[str],
    max_rate: int | None,
    max_watches: int | None,
    quotas: Sequence[UserQuota],
    changes: list[str],
) -> None:
    before = {quota.user: (quota.max_requests_per_second, quota.max_watches) for quota in quotas}
    for user in users:
        quota = await context.client.set_user_quota(user, max_requests_per_second=max_rate, max_watches=max_watches)
        if before.get(user) != (quota.max_requests_per_second, quota.max_watches):
            changes.append(f"set the quota of the user {escaped(user)}")


async def _limit_prefixes(
    context: Context, prefixes: list[bytes], requested: _Limits, quotas: Sequence[PrefixQuota], changes: list[str]
) -> None:
    before = {quota.prefix: _Limits.of(quota) for quota in quotas}
    for prefix in prefixes:
        if prefix.startswith(QUEUE_KEYS):  # --max-keys does not apply to tasks
            finished = _finished_limit(requested, before.get(prefix, _Limits()))
            limits = _Limits(requested.max_bytes, max_finished_bytes=finished)
        else:
            limits = _Limits(requested.max_bytes, requested.max_keys)
        if limits == _Limits():  # no limit was given for this prefix
            continue
        quota = await context.client.set_prefix_quota(prefix, **limits._asdict())
        if before.get(prefix) != _Limits.of(quota):
            changes.append(f"set the quota of the prefix {quote(prefix)}")


def _finished_limit(requested: _Limits, before: _Limits) -> int | None:
    """Return the new limit on the size of finished tasks, or None to keep the current one.

    Without --max-finished-bytes, the limit gets the value of --max-bytes, provided that the two were equal before.
    """
    if requested.max_finished_bytes is not None:
        return requested.max_finished_bytes
    if before.max_finished_bytes != before.max_bytes:
        return None
    return requested.max_bytes


async def _grant(context: Context, role: str, prefixes: list[bytes], users: list[str], changes: list[str]) -> None:
    """Grant only what is missing, because every change of a role makes all clients log in again."""
    auth = context.client.auth
    if role not in (await auth.role_list()).names:
        await auth.role_add(role)
        changes.append(f"added the role {role}")

    permissions = (await auth.role_get(role)).permissions
    granted = {(permission.key, permission.range_end) for permission in permissions if permission.kind == "readwrite"}
    for prefix in prefixes:
        if (prefix, prefix_end(prefix)) not in granted:
            await auth.role_grant_permission(role, "readwrite", prefix, prefix=True)
            changes.append(f"granted readwrite on the prefix {quote(prefix)}")
    for user in users:
        if role not in (await auth.user_get(user)).names:
            await auth.user_grant_role(user, role)
            changes.append(f"granted the role {role} to the user {escaped(user)}")
