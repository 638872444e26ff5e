"""A resumed watch continues past a compaction exactly when the history shows that it has missed no event."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.store.state.cluster.epochs import jump
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.watch import WatchLimits
from tests.kvstore.store.mvcc.watching import Watched


@pytest.fixture
async def watched(tmp_path: Path) -> AsyncIterator[Watched]:
    """The key `quiet` is put in revisions 2 and 9, and the store is compacted at 8."""
    made = Watched(tmp_path, WatchLimits(catch_up_revisions=2))
    await made.put((b"quiet", b"1"), *[(b"busy", b"v")] * 6, (b"quiet", b"2"))
    await made.compact(8)
    yield made
    made.close()


async def outcome(watched: Watched, start: int, **options) -> list[int] | str:
    client = watched.client()
    client.stream.create(pb.WatchCreateRequest(key=b"quiet", start_revision=start, **options))
    await watched.sync()
    responses = client.take()
    return "compacted" if responses[-1].compact_revision else [e.kv.mod_revision for r in responses for e in r.events]


async def test_watch_survives_a_compaction_only_if_it_was_resumed_and_missed_no_event(watched: Watched) -> None:
    assert await outcome(watched, 3, resumed=True) == [9]
    assert await outcome(watched, 2, resumed=True, filters=[pb.WatchCreateRequest.NOPUT]) == []
    assert await outcome(watched, 2, resumed=True) == "compacted"
    assert await outcome(watched, 3, compaction_progress=True) == "compacted"


async def test_resumed_watch_is_canceled_if_its_revisions_were_pruned(watched: Watched) -> None:
    await watched.apply(HistoryCommand(forget=5))
    assert [await outcome(watched, start, resumed=True) for start in (4, 5)] == ["compacted", [9]]


async def test_resumed_watch_is_canceled_if_a_restore_skipped_its_revisions(watched: Watched) -> None:
    group = WriteGroup(watched.store)
    await jump(group, Tasks(watched.store), 110, 9, 1)
    group.commit(9, 1)
    watched.new_hub()
    assert await outcome(watched, 20, resumed=True) == "compacted"
    assert await outcome(watched, 10, resumed=True) == "compacted", "it had seen all that was restored"


async def test_progress_is_sent_after_a_compaction_only_if_the_watch_requests_it(watched: Watched) -> None:
    ours = watched.client()
    etcds = watched.client()
    ours.create(b"quiet", compaction_progress=True)
    etcds.create(b"quiet", progress_notify=True)
    watched.hub.tick(1)
    watched.hub.tick(2)
    assert ([one.header.revision for one in ours.take()], etcds.take()) == ([9], [])
