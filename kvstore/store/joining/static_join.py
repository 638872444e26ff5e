"""Joins a running cluster with --initial-cluster-state=existing and an empty data directory.

The member has already been added (`kvctl member add`), so the cluster knows its peer URLs and has assigned it an ID. It
queries the other members of --initial-cluster for their *views*, which hold their member lists, and finds itself by its
peer URLs. From the newest view it takes its own ID, the cluster ID, and the rows that every store of this cluster began
with. Then it starts with an empty log, and the leader sends it the rest.

If the view says that this member has started before, it has lost its data directory. It must not return under the same
ID, because it has lost its votes and the entries that it acknowledged.

A member that restarts before it has caught up, or that repairs its store, has its ID already. It only needs the others'
addresses, and gets them from `query_member_list`.
"""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from shlex import quote
from typing import Final, Self

import structlog
from google.protobuf.message import DecodeError

from kvstore.errors import KvError
from kvstore.pb import rpc_pb2
from kvstore.pb.peer_pb2 import MemberView
from kvstore.settings.config import ServerConfig
from kvstore.store.membership.leader_calls import ChannelFactory, ask_members
from kvstore.store.membership.member_lists import ReportedMembers, check_view
from kvstore.store.membership.rejections import endpoints_of, lost_data
from kvstore.store.state.cluster.members import MemberRecord

log = structlog.get_logger(__name__)

RESPONSE_SECONDS: Final = 2.0  # the timeout for one member
ROUNDS: Final = 3  # attempts, one second apart; the other members may still be starting


class JoinRefused(Exception):
    """This process cannot join. The text says why and what to do."""


@dataclass(frozen=True, slots=True)
class Joining:
    """What a joining member has learnt from the others."""

    cluster_id: int
    member_id: int
    initial_members: list[MemberRecord]  # the members that the cluster began with
    has_history: bool  # whether the stores began with the row schema.HISTORY, which older releases did not write
    reported: ReportedMembers  # the current members, whose addresses this member needs until it has caught up

    @classmethod
    def of(cls, view: MemberView, member_id: int) -> Self:
        initial_members = [MemberRecord.of(member) for member in view.first]
        return cls(view.cluster_id, member_id, initial_members, view.has_history_state, ReportedMembers(view))


async def ask_to_join(config: ServerConfig, channel_factory: ChannelFactory) -> Joining:
    """Find this member in the member list of the running cluster. Raises JoinRefused."""
    urls = other_peer_urls(config)
    if not urls:
        raise JoinRefused(
            "--initial-cluster-state=existing needs an --initial-cluster that lists this member and the existing ones"
        )
    for attempt in range(ROUNDS):
        views = await _query_views(urls, channel_factory)
        if views:
            return _find_own_member(config, views)
        log.info("no member is reachable yet", urls=urls)
        if attempt + 1 < ROUNDS:
            await asyncio.sleep(1)
    raise JoinRefused(
        f"none of {', '.join(urls)} is reachable, although --initial-cluster lists them as members of the running "
        "cluster; start them or correct the flag"
    )


async def query_member_list(
    config: ServerConfig, cluster_id: int, channel_factory: ChannelFactory, extra_urls: Iterable[str] = ()
) -> ReportedMembers | None:
    """Query the members in --initial-cluster or --join, and those at `extra_urls`, for their member lists.

    Returns the newest list, or None if no member responds.
    """
    extra_urls = [url for url in extra_urls if url not in config.initial_advertise_peer_urls]
    urls = list(dict.fromkeys([*other_peer_urls(config), *extra_urls]))  # without duplicates
    views = await _query_views(urls, channel_factory)
    views = [view for view in views if view.cluster_id == cluster_id]
    if not views:
        return None
    return ReportedMembers(max(views, key=lambda view: view.index))


async def reachable_urls(members: Iterable[MemberRecord], channel_factory: ChannelFactory) -> dict[int, str]:
    """Return a URL at which each member responds, for a process that has no transport to choose one."""
    routes = [(member.id, url) for member in members for url in member.peer_urls]
    views = await asyncio.gather(*[_query_view(url, channel_factory) for _, url in routes])
    urls: dict[int, str] = {}
    for (member_id, url), view in zip(routes, views, strict=True):
        if view is not None and view.member == member_id:
            urls.setdefault(member_id, url)
    return urls


def other_peer_urls(config: ServerConfig) -> list[str]:
    """Return the peer URLs of the other members that --initial-cluster or --join names."""
    urls: list[str] = []
    for _, member_urls in config.initial_cluster:
        urls += member_urls
    urls += config.join
    return [url for url in urls if url not in config.initial_advertise_peer_urls]


async def _query_views(urls: list[str], channel_factory: ChannelFactory) -> list[MemberView]:
    """Return the valid views of the members that respond at these URLs."""
    views = await asyncio.gather(*[_query_view(url, channel_factory) for url in urls])
    return [view for view in views if view is not None]


async def _query_view(url: str, channel_factory: ChannelFactory) -> MemberView | None:
    try:
        view = MemberView.FromString(await ask_members(url, RESPONSE_SECONDS, channel_factory))
        check_view(view)
    except (KvError, DecodeError, ValueError) as error:
        log.debug("could not query the member list", url=url, reason=str(error))
        return None
    is_waiting_to_join = not view.cluster_id
    return None if is_waiting_to_join else view


def _find_own_member(config: ServerConfig, views: list[MemberView]) -> Joining:
    """Find this member by its peer URLs in the newest view. Raises JoinRefused."""
    clusters = {view.cluster_id for view in views}
    if len(clusters) > 1:
        ids = ", ".join(f"{cluster:x}" for cluster in clusters)
        raise JoinRefused(
            f"--initial-cluster names members of different clusters: {ids}; "
            "list only this member and the members of the cluster that it joins"
        )

    newest = max(views, key=lambda view: view.index)
    urls = sorted(config.initial_advertise_peer_urls)
    own = next((row for row in newest.members if sorted(row.member.peerURLs) == urls), None)
    others = [row.member for row in newest.members if row is not own]
    client_urls = [url for member in others for url in member.clientURLs]
    if own is None:
        known = "; ".join(map(_describe, others))
        raise JoinRefused(
            f"no member of cluster {newest.cluster_id:x} has the peer URL {','.join(urls)}; its members are {known}. "
            f"Add this one first (kvctl member add {quote(config.name)} --peer-urls={','.join(urls)}"
            f"{endpoints_of(client_urls)}), or correct --initial-advertise-peer-urls"
        )
    # `instance` is the id of a data directory, which a member publishes at its first start. So this member has run
    # before, and has since lost its data.
    if own.instance:
        raise JoinRefused(lost_data(f"{own.member.ID:x}", own.member.name, own.member.peerURLs, client_urls))
    return Joining.of(newest, own.member.ID)


def _describe(member: rpc_pb2.Member) -> str:
    name = member.name or f"{member.ID:x}"
    return f"{name}={','.join(member.peerURLs)}"
