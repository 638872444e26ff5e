"""`kvctl team`: a role that owns all that begins with a team's name, and its quotas."""

import re
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple

import typer

from kvstore.client.errors import ClientError
from kvstore.client.types import prefix_end
from kvstore.common import levels
from kvstore.common.reserved import QUEUE_KEYS, STREAM_KEYS, SUBSCRIPTION_KEYS, TOPIC_KEYS
from kvstore.kvctl.commands.quota import BYTES_MAX, COUNT_MAX, byte_limit, finished_limit, warn_without_authentication
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import escaped, quote, say
from kvstore.kvctl.session import Session, SimpleOrJson

if TYPE_CHECKING:
    from kvstore.client import PrefixQuota

_NAME: Final = re.compile(r"[\w-]{1,64}", re.ASCII)  # with a dot or a slash, one team's prefix could cover another's


class _Limits(NamedTuple):
    """The limits of a prefix. None keeps the current one."""

    max_bytes: int | None = None
    max_keys: int | None = None
    max_finished_bytes: int | None = None

    @staticmethod
    def of(quota: "PrefixQuota") -> "_Limits":
        return _Limits(quota.max_bytes, quota.max_keys, quota.max_finished_bytes)


async def team_set(
    session: SimpleOrJson,
    name: Annotated[str, typer.Argument(help="The team, which is also the name of its role.")],
    users: Annotated[
        list[str] | None, typer.Argument(help="Existing users who get the role.", show_default=False)
    ] = None,
    max_bytes: Annotated[
        str | None, typer.Option(help="Size of its keys, of its tasks, of its topics and of its subscriptions, each.")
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
    """Give a team the keys under NAME/, and the queues, topics and subscriptions whose names begin with NAME and a dot.

    Prints each change, and is safe to repeat. It revokes nothing, and limits that are not given stay unchanged. 0 means
    no limit. Requires root.

    Example:

    kvctl team set shop ann --max-bytes 500MB --max-rate 2000
    """
    if not _NAME.fullmatch(name) or name in ("root", "kvstore"):
        raise usage(f"team set: a name has 1 to 64 letters, digits, - and _, and is not root or kvstore: {name!r}")
    has_user_limits = max_rate is not None or max_watches is not None
    users = list(dict.fromkeys(users or ()))
    if has_user_limits and not users:
        raise usage("team set: --max-rate and --max-watches apply to users; name them after the team")
    limit = None if max_bytes is None else byte_limit("team set", max_bytes)
    client = session.client
    finished = finished_limit("team set", max_finished_bytes)
    if missing := sorted(set(users) - set((await client.auth.user_list()).names)):
        raise Failure(f"there is no user {escaped(missing[0])}, so nothing was changed; see `kvctl user add`")
    prefixes = [
        f"{name}/".encode(),
        *[keys + f"{name}.".encode() for keys in (QUEUE_KEYS, TOPIC_KEYS, SUBSCRIPTION_KEYS)],
        STREAM_KEYS + f"{name}/".encode(),
    ]
    changes: list[str] = []
    try:
        # Quotas come first, so that the team never has its permissions without its limits.
        before = await client.quotas()
        await _limit_prefixes(session, prefixes, _Limits(limit, max_keys, finished), before.prefixes, changes)
        rates = {one.user: (one.max_requests_per_second, one.max_watches) for one in before.users}
        for user in users if has_user_limits else ():
            own = await client.set_user_quota(user, max_requests_per_second=max_rate, max_watches=max_watches)
            if rates.get(user) != (own.max_requests_per_second, own.max_watches):
                rates[user] = (own.max_requests_per_second, own.max_watches)
                changes.append(f"set the quota of the user {escaped(user)}")
        await _grant(session, name, prefixes, users, changes)
    except BaseException:
        session.show({"changes": changes}, *changes)
        raise
    session.show({"changes": changes}, *changes or [f"the team {name} is up to date"])
    await warn_without_authentication(session, "the team's permissions")
    with suppress(ClientError):  # the team is set, whether or not this advice can be given
        for other in (await client.auth.user_list()).names if changes else ():
            differs = other not in users and any(rates.get(user) != rates.get(other) for user in users)
            if differs and name in (await client.auth.user_get(other)).names:
                say(f"warning: {escaped(other)} of this team has other limits, since rates and watches are per user")


async def _limit_prefixes(
    session: Session, prefixes: list[bytes], given: _Limits, quotas: "Sequence[PrefixQuota]", changes: list[str]
) -> None:
    before = {quota.prefix: _Limits.of(quota) for quota in quotas}
    for prefix in prefixes:
        limits = given._replace(max_finished_bytes=None)
        if prefix.startswith(QUEUE_KEYS):  # tasks are not keys
            limits = _Limits(
                given.max_bytes, None, await _finished_limit(session, given, before.get(prefix, _Limits()))
            )
        if limits == _Limits():
            continue
        quota = await session.client.set_prefix_quota(prefix, **limits._asdict())
        if before.get(prefix) != _Limits.of(quota):
            changes.append(f"set the quota of the prefix {quote(prefix)}")


async def _finished_limit(session: Session, given: _Limits, before: _Limits) -> int | None:
    """Return the limit of finished tasks to set. It follows --max-bytes for as long as the two are equal."""
    if given.max_finished_bytes is not None or before.max_finished_bytes != before.max_bytes:
        return given.max_finished_bytes
    # A limit that the command does not name must not raise the feature level.
    return given.max_bytes if await session.client.feature_level() >= levels.FINISHED_LIMIT else None


async def _grant(session: Session, role: str, prefixes: list[bytes], users: list[str], changes: list[str]) -> None:
    """Grant only what is missing, because every change of a role makes all clients log in again."""
    auth = session.client.auth
    if role not in (await auth.role_list()).names:
        await auth.role_add(role)
        changes.append(f"added the role {role}")
    granted = {(one.key, one.range_end) for one in (await auth.role_get(role)).permissions if one.kind == "readwrite"}
    for prefix in prefixes:
        if (prefix, prefix_end(prefix)) not in granted:
            await auth.role_grant_permission(role, "readwrite", prefix, prefix=True)
            changes.append(f"granted readwrite on the prefix {quote(prefix)}")
    for user in users:
        if role not in (await auth.user_get(user)).names:
            await auth.user_grant_role(user, role)
            changes.append(f"granted the role {role} to the user {escaped(user)}")
