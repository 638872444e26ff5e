"""`kvctl member` and `kvctl move-leader`."""

import re
import sys
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from kvstore.client.errors import NotFound, Unavailable
from kvstore.client.types import Header, Member, MemberList, PeerList, Status
from kvstore.errors import LEADER_CHANGED
from kvstore.kvctl.context import Context, SimpleOrJson
from kvstore.kvctl.endpoints import Cluster, query_each, raise_failures, targets
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import escaped, present, quote, write, write_fields, write_json
from kvstore.kvctl.printers import response_json, write_header_fields
from kvstore.kvctl.settings import WriteOut
from kvstore.settings.values import seconds

if TYPE_CHECKING:
    from kvstore.client import Client


TITLES = ("ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER")

ANY: Final = "any"  # the argument of `member voters` that removes the target
_VOTER_COUNT: Final = re.compile(r"[1-9][0-9]{0,3}")  # 1 to 9999

IdOrName = Annotated[str, typer.Argument(help="The member's name, or its ID in hexadecimal.")]


async def member_list(context: Context) -> None:
    """List the members of the cluster.

    Example:

    kvctl member list -w table
    """
    result = await context.client.member_list()
    if context.write_out is WriteOut.FIELDS:
        _write_member_fields(result)
    else:
        context.show_rows(members_json(result.header, result.members), TITLES, map(_row, result.members))


def _row(member: Member) -> tuple[object, ...]:
    status = "started" if member.name else "unstarted"  # a member publishes its name when it first starts
    peer_urls = ",".join(member.peer_urls)
    client_urls = ",".join(member.client_urls)
    return f"{member.id:x}", status, member.name, peer_urls, client_urls, member.is_learner


def _write_member_fields(result: MemberList) -> None:
    write_header_fields(result.header)
    for member in result.members:
        write_fields(ID=member.id, Name=member.name.encode())
        for url in member.peer_urls:
            write_fields(PeerURL=url.encode())
        for url in member.client_urls:
            write_fields(ClientURL=url.encode())
        write_fields(IsLearner=member.is_learner)
        write()


async def member_add(
    context: SimpleOrJson,
    name: Annotated[str, typer.Argument(help="Name of the new member.")],
    peer_urls: Annotated[str, typer.Option(help="The new member's peer URLs, comma-separated.")],
    learner: Annotated[
        bool, typer.Option("--learner", help="Add the member as a learner, which does not vote until it is promoted.")
    ] = False,
) -> None:
    """Add a member to the cluster, and print the settings to start it with.

    Example:

    kvctl member add m4 --peer-urls=https://10.0.0.4:2380 --learner
    """
    urls = split_urls(peer_urls)
    result = await context.client.member_add(urls, learner=learner)
    if context.is_json:
        write_json(members_json(result.header, result.members, member=member_json(result.member)))
        return
    write(f"Member {result.member.id:16x} added to cluster {result.header.cluster_id:16x}")

    initial_cluster = []
    for member in result.members:
        member_name = name if member.id == result.member.id else member.name
        initial_cluster += [f"{member_name}={url}" for url in member.peer_urls]
    write()
    write(f"ETCD_NAME={quote(name.encode())}")
    write(f"ETCD_INITIAL_CLUSTER={quote(','.join(initial_cluster).encode())}")
    write(f"ETCD_INITIAL_ADVERTISE_PEER_URLS={quote(peer_urls.encode())}")
    write('ETCD_INITIAL_CLUSTER_STATE="existing"')


def split_urls(text: str) -> list[str]:
    urls = [url for url in text.split(",") if url]
    if not urls:
        raise usage("--peer-urls is empty; use for example https://10.0.0.4:2380")
    return urls


async def member_id(client: Client, text: str) -> int:
    """Return the ID that `text` is, if a member has it, and otherwise the ID of the member with that name.

    An ID that no member has is returned too, so that the cluster rejects it with its own error.
    """
    try:
        number = int(text, 16)
    except ValueError:
        number = None

    # An ID must not wait for a quorum here. But a name may have passed to another member, which a stale list hides.
    named = _ids_named(await client.member_list(linearizable=False), text, unless_id=number)
    if named:
        named = _ids_named(await client.member_list(), text, unless_id=number)

    if len(named) > 1:
        ids = ", ".join(f"{id_:x}" for id_ in named)
        raise usage(f"{len(named)} members have the name {text!r}; give one of their IDs: {ids}")
    if named:
        return named[0]
    if number is None:
        raise usage(f"{text!r} is not a hexadecimal member ID or a member's name; `kvctl member list` prints both")
    return number


def _ids_named(result: MemberList, name: str, *, unless_id: int | None) -> list[int]:
    if any(member.id == unless_id for member in result.members):
        return []
    # A member that has not started has no name, and a script's empty variable must not select it.
    return [member.id for member in result.members if member.name and member.name == name]


async def member_voters(
    context: SimpleOrJson,
    number: Annotated[str, typer.Argument(help="The target number of voters, or `any` for no target.")] = "",
) -> None:
    """Show or set the target number of voting members.

    The autopilot then promotes or demotes one member at a time. The remaining members are standby learners, which
    replace a voter that is lost. `kvctl peers` shows the next planned step.

    Examples:

    kvctl member voters

    kvctl member voters 3
    """
    if number == ANY:
        await context.client.set_voters(None)
    elif _VOTER_COUNT.fullmatch(number):
        await context.client.set_voters(int(number))
    elif number:
        raise usage(f"member voters: {number!r} is not a number of members, such as 3, or {ANY}")

    cluster = await context.client.peers()
    target = cluster.voters_wanted
    voters = len(cluster.voters)
    context.show({"wanted": target, "voters": voters}, f"wanted: {target or ANY}, now: {voters}")
    names = _without_way_back(cluster)
    if names:
        print(
            f"Warning: as learners, these members get no vote back by themselves: {', '.join(names)}. "
            "To make them standby learners, restart them with --vote-after=10s.",
            file=sys.stderr,
        )


def _without_way_back(cluster: PeerList) -> list[str]:
    """Name the members that are learners or may be demoted, and that only `member promote` gives a vote."""
    if cluster.voters_wanted is None:
        return []
    has_surplus = len(cluster.voters) > cluster.voters_wanted
    members = [peer.member for peer in cluster.peers if peer.is_promoted_by_hand]
    return sorted(escaped(member.name) for member in members if member.is_learner or has_surplus)


async def member_invite(
    context: SimpleOrJson,
    ttl: Annotated[str, typer.Option(help="How long the token is valid, such as 10m or 24h.")] = "1h",
) -> None:
    """Print a join token that admits one new member, if the peer ports require no certificate.

    Example, on the new machine:

    KVSTORE_JOIN_TOKEN=... kvstore serve --insecure --name=m4 --join=10.0.0.1:2380
    """
    ttl_seconds = round(seconds(ttl, "--ttl"))
    if ttl_seconds < 1:
        raise usage("--ttl must be at least one second")
    token = await context.client.member_invite(ttl_seconds)
    context.show({"token": token}, token)


async def member_promote(context: SimpleOrJson, member: IdOrName) -> None:
    """Promote a learner that has caught up with the leader to a voter.

    Example:

    kvctl member promote m4
    """
    target = await member_id(context.client, member)
    result = await context.client.member_promote(target)
    _show_change(context, result, target, "promoted in")


async def member_update(
    context: SimpleOrJson,
    member: IdOrName,
    peer_urls: Annotated[str, typer.Option(help="The member's new peer URLs, comma-separated.")],
) -> None:
    """Change a member's peer URLs.

    Example:

    kvctl member update m3 --peer-urls=https://10.0.0.9:2380
    """
    urls = split_urls(peer_urls)
    target = await member_id(context.client, member)
    result = await context.client.member_update(target, urls)
    _show_change(context, result, target, "updated in")


async def member_remove(context: SimpleOrJson, member: IdOrName) -> None:
    """Remove a member permanently. Its process exits, and its ID is never reused.

    Examples:

    kvctl member remove m4

    kvctl member remove 8e9e05c52164694d
    """
    target = await member_id(context.client, member)
    result = await removed(context.client, target)
    _show_change(context, result, target, "removed from")


async def removed(client: Client, member: int) -> MemberList:
    """Remove a member, retrying once after a leader change. The retry is safe because IDs are never reused."""
    try:
        return await client.member_remove(member)
    except Unavailable as error:
        if error.message != LEADER_CHANGED.message:
            raise
    try:
        return await client.member_remove(member)
    except NotFound:  # the first request succeeded
        return await client.member_list()


async def move_leader(
    context: SimpleOrJson,
    member: Annotated[str, typer.Argument(help="The new leader's name, or its ID in hexadecimal.")],
    cluster: Cluster = False,
) -> None:
    """Transfer leadership to another member.

    The current leader must be among --endpoints, unless --cluster is given.

    Example:

    kvctl move-leader m2 --cluster
    """
    urls = await targets(context, cluster)
    responses = await query_each(context, urls, lambda client, url: client.status(url))
    leaders = [(url, status) for url, status in responses if isinstance(status, Status) and status.is_leader]
    if not leaders:
        if not any(isinstance(status, Status) for _, status in responses):
            await raise_failures(context, "status", responses)
        raise Failure(f"the leader is not among {', '.join(urls)}; add its endpoint, or use --cluster")

    url, status = leaders[0]
    async with context.new_client((url,)) as client:
        target = await member_id(client, member)
        await client.move_leader(target)
    context.show({}, f"Leadership transferred from {status.header.member_id:x} to {target:x}")


def member_json(member: Member) -> dict[str, Any]:
    return present(
        ID=member.id,
        name=member.name,
        peerURLs=list(member.peer_urls),
        clientURLs=list(member.client_urls),
        isLearner=member.is_learner,
    )


def members_json(header: Header, members: tuple[Member, ...], **fields: Any) -> dict[str, Any]:
    return response_json(header, **fields, members=[member_json(member) for member in members])


def _show_change(context: Context, result: MemberList, member: int, change: str) -> None:
    line = f"Member {member:16x} {change} cluster {result.header.cluster_id:16x}"
    context.show(members_json(result.header, result.members), line)
