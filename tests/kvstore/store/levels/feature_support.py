"""Makes members act as older releases, and reads their feature levels."""

import asyncio

from kvstore.member.server import KvServer
from kvstore.store.data.directory import open_member
from kvstore.store.data.layout import FEATURES_FILE
from kvstore.store.membership.leader_calls import MEMBERS
from kvstore.store.membership.member_views import query_members
from tests.kvstore.store.live import Live, LiveMember
from tests.kvstore.store.startup_support import close
from tests.support.waiting import until


async def start(*members: LiveMember) -> None:
    await asyncio.gather(*[member.start() for member in members])
    await asyncio.gather(*[member.server.replica.published.wait() for member in members])
    await connected(*members)


async def connected(*members: LiveMember) -> None:
    """Wait until the members can query each other's versions, which the feature gate requires.

    The channels for these queries reconnect later than Raft's.
    """

    async def all_respond() -> bool:
        ids = [member.id for member in members]
        views = [await query_members(one.server.leader_calls, one.server.peers, set(ids) - {one.id}) for one in members]
        return all(None not in one.values() for one in views)

    await until(all_respond, "the members' channels")


def levels(live: Live) -> set[int]:
    return {member.server.store.feature_level for member in live.running}


def report_without(member: LiveMember, *fields: str, **values: int) -> None:
    """Make the member omit `fields` and report `values` when it describes itself, as an older release does."""

    def prepare(server: KvServer) -> None:
        async def answer(_: bytes) -> bytes:
            view = server.peers.view()
            for field in fields:
                view.ClearField(field)
            view.MergeFrom(type(view)(**values))
            return view.SerializeToString()

        server.leader_calls.methods[MEMBERS] = answer

    member.prepare = prepare


async def create_as_older_release(live: Live) -> None:
    for member in live.members.values():
        close(await open_member(member.config))
        (member.config.data_dir / FEATURES_FILE).unlink()
