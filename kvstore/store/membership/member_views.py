"""Queries members for their views. A `MemberView` has a member's list of members, and what its release supports."""

import asyncio
from collections.abc import Iterable
from typing import Final

import structlog

from kvstore.errors import KvError
from kvstore.pb.peer_pb2 import MemberView
from kvstore.store.membership.leader_calls import MEMBERS, LeaderCalls, query
from kvstore.store.membership.peers import Peers

log = structlog.get_logger(__name__)

QUERY_SECONDS: Final = 1.0  # timeout for one member's response


async def query_members(calls: LeaderCalls, peers: Peers, members: Iterable[int]) -> dict[int, MemberView | None]:
    """Return what each of these members reports about itself, or None if it does not respond."""

    async def view_of(member: int) -> tuple[int, MemberView | None]:
        view = await query(calls.ask, member, MEMBERS, b"", QUERY_SECONDS, MemberView)
        if isinstance(view, KvError):
            log.debug("could not query a member's version", peer=peers.name_of(member), reason=str(view))
            return member, None
        return member, view

    return dict(await asyncio.gather(*map(view_of, members)))


def supported_level(view: MemberView) -> int:
    """Return the highest level of a member's release. With --hold-feature-level, it is reported as `held_level`."""
    return max(view.feature_level, view.held_level)


def objection(view: MemberView | None, level: int) -> str:
    """Return why a member keeps the cluster from rising to `level`, to follow its name, or "" if it does not."""
    if view is None:
        return "does not respond and may run an older release"
    if supported_level(view) < level:
        return "runs an older release; upgrade it"
    if view.feature_level < level:
        return "holds the feature level so that the upgrade can be undone; restart it without --hold-feature-level"
    return ""
