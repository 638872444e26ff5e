"""Tests kvstore.v1.History over a real socket: past states, diffs, and following new changes."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from kvstore import errors
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.history_pb2 import (
    Change,
    DiffRequest,
    FollowRequest,
    FollowResponse,
    HistoryBudget,
    HistoryBudgetRequest,
    ReadHistoryRequest,
    StateAtRequest,
)
from kvstore.store.services.history import heartbeats
from kvstore.store.services.history.follow import follow
from tests.kvstore.store.services.member import RunningMember
from tests.kvstore.store.services.stubs import Peer, refused
from tests.support.channels import make_channel

EVERYTHING = {"key": b"\0", "range_end": b"\0"}


@pytest.fixture
async def peer(tmp_path: Path) -> AsyncIterator[Peer]:
    """A compacted member with this history: a=1 (revision 2), a=2 b=1 c=1 (3 to 5), a deleted (6), c=1 again (7)."""
    async with RunningMember(tmp_path / "state", progress_seconds=0.2) as member, make_channel(member.url) as channel:
        peer = Peer(member.server, channel)
        for key, value in ((b"a", b"1"), (b"a", b"2"), (b"b", b"1"), (b"c", b"1")):
            await peer.put(key, value)
        await peer.kv.DeleteRange(pb.DeleteRangeRequest(key=b"a"))
        await peer.put(b"c", b"1")
        await peer.kv.Compact(pb.CompactionRequest(revision=7, physical=True))
        yield peer


async def first(stream: Any) -> Any:
    return await asyncio.wait_for(anext(aiter(stream)), 10)


async def test_past_state_can_be_read_at_a_revision_or_time(peer: Peer) -> None:
    async def state(**wanted: Any) -> tuple[int, list[tuple[bytes, bytes]], bool]:
        answers = [answer async for answer in peer.history.StateAt(StateAtRequest(**EVERYTHING | wanted))]
        assert len({answer.revision for answer in answers}) == 1
        return answers[0].revision, [(kv.key, kv.value) for answer in answers for kv in answer.kvs], answers[-1].more

    assert await state(revision=5) == (5, [(b"a", b"2"), (b"b", b"1"), (b"c", b"1")], False)
    assert await state() == (7, [(b"b", b"1"), (b"c", b"1")], False)
    assert await state(revision=5, limit=2) == (5, [(b"a", b"2"), (b"b", b"1")], True)
    assert await state(revision=5, limit=2, key=b"b\0") == (5, [(b"c", b"1")], False)
    assert await state(revision=5, key=b"a", range_end=b"", keys_only=True) == (5, [(b"a", b"")], False)
    third = (await first(peer.history.StateAt(StateAtRequest(revision=3, **EVERYTHING)))).time
    assert await state(time=third) == (3, [(b"a", b"2")], False)
    assert await state(time=1) == (1, [], False)


async def test_diff_returns_the_keys_that_differ_between_two_revisions(peer: Peer) -> None:
    async def diff(**wanted: Any) -> tuple[list[tuple[bytes, bytes, bytes]], bool]:
        answers = [answer async for answer in peer.history.Diff(DiffRequest(**EVERYTHING | wanted))]
        pairs = [(one.before, one.after) for answer in answers for one in answer.differences]
        return [(before.key or after.key, before.value, after.value) for before, after in pairs], answers[-1].more

    assert await diff(from_revision=2) == ([(b"a", b"1", b""), (b"b", b"", b"1"), (b"c", b"", b"1")], False)
    assert await diff(from_revision=7, to_revision=2, limit=1) == ([(b"a", b"", b"1")], True)
    assert await diff(from_revision=5, to_revision=7, key=b"b") == ([], False), "the value of c is the same"


async def test_invalid_history_requests_are_refused(peer: Peer) -> None:
    for request, expected in (
        (StateAtRequest(revision=8, **EVERYTHING), errors.FUTURE_REVISION.message),
        (StateAtRequest(revision=3, time=5, **EVERYTHING), "give a revision or a time, not both"),
        (StateAtRequest(revision=-1, **EVERYTHING), "there is no revision -1"),
        (StateAtRequest(), errors.KEY_NOT_PROVIDED.message),
        (DiffRequest(**EVERYTHING), "a diff needs from_revision or from_time"),
        (ReadHistoryRequest(kind=7, **EVERYTHING), "unknown kind of change 7"),  # type: ignore[arg-type]
        (FollowRequest(key=b"b", range_end=b"a"), "mvcc: watcher range is empty"),
    ):
        call = getattr(peer.history, type(request).__name__.removesuffix("Request").removesuffix("History"))
        assert (await refused(anext(aiter(call(request))))).message == expected


async def test_read_returns_the_changes_between_two_times(peer: Peer) -> None:
    async def revisions(**wanted: Any) -> list[int]:
        answers = peer.history.Read(ReadHistoryRequest(**EVERYTHING | wanted))
        return [change.event.kv.mod_revision async for answer in answers for change in answer.changes]

    changes = [c async for answer in peer.history.Read(ReadHistoryRequest(**EVERYTHING)) for c in answer.changes]
    times = {change.event.kv.mod_revision: change.time for change in changes}
    assert len(set(times.values())) == len(times)
    assert await revisions(from_time=times[4], to_time=times[6]) == [4, 5, 6]
    assert await revisions(from_time=times[4] + 1, backwards=True, kind=Change.PUT) == [7, 5]
    assert await revisions(from_time=times[7] + 1) == []


async def test_follow_sends_past_changes_then_live_changes_and_heartbeats(
    peer: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heartbeats, "HEARTBEAT_SECONDS", 0.05)
    stream = aiter(peer.history.Follow(FollowRequest(from_revision=5, kind=Change.PUT, **EVERYTHING)))

    async def until(wanted: Any) -> list[FollowResponse]:
        answers = [await first(stream)]
        while not wanted(answers[-1]):
            answers.append(await first(stream))
        return answers

    past = await until(lambda answer: answer.caught_up)
    assert [(c.event.kv.key, c.event.kv.mod_revision) for one in past for c in one.changes] == [(b"c", 5), (b"c", 7)]
    assert past[-1].revision == 7
    await peer.put(b"d", b"1")
    await peer.kv.DeleteRange(pb.DeleteRangeRequest(key=b"d"))
    await peer.put(b"e", b"1")
    news = await until(lambda answer: answer.revision == 10)
    assert [change.event.kv.key for answer in news for change in answer.changes] == [b"d", b"e"]
    assert not any(answer.caught_up for answer in news)
    assert not (await until(lambda answer: not answer.revision))[-1].changes, "a sign of life"
    assert peer.server.hub.watcher_count == 1


async def test_follow_sends_accumulated_changes_in_one_response(peer: Peer) -> None:
    """With one response per write, a reader that is no faster than the writer would never catch up."""
    sizes: list[int] = []
    is_live = False
    async for answer in follow(peer.server.hub, FollowRequest(**EVERYTHING)):
        if answer.caught_up:
            is_live = True
            await peer.put(b"one")
        elif is_live and answer.changes:
            sizes.append(len(answer.changes))
            if len(sizes) == 2:
                break
            for _ in range(5):
                await peer.put(b"more")
    assert sizes == [1, 5]


async def test_follow_continues_when_a_compaction_overtakes_it(peer: Peer) -> None:
    """The client reads so slowly that the underlying watch loses revisions to a compaction."""
    found: list[int] = []
    request = FollowRequest(**EVERYTHING)
    async for answer in follow(peer.server.hub, request):
        found += [change.event.kv.mod_revision for change in answer.changes]
        if answer.caught_up:
            await peer.put(b"small")
        elif answer.changes and found[-1] == 8:
            for _ in range(12):
                await peer.put(b"large", b"x" * 900_000)
            await peer.kv.Compact(pb.CompactionRequest(revision=20))
            cut = peer.server.hub.unsynced_count
        elif answer.revision == 20:
            break
    assert cut == 1
    assert found == list(range(2, 21))


async def test_history_is_pruned_once_a_policy_is_set(peer: Peer) -> None:
    assert peer.server.history.full_seconds() > 0  # the store was bootstrapped without a retention policy
    request = HistoryBudgetRequest(budget=HistoryBudget(bytes=0))
    answer = await peer.history.Budget(request)
    assert (answer.budget, answer.is_default, answer.first_revision) == (request.budget, False, 1)
    await peer.server.space.prune_history()
    answer = await peer.history.Budget(HistoryBudgetRequest())
    assert (answer.first_revision, answer.full_seconds) == (7, 0)
    assert answer.first_time
    assert (await first(peer.history.Read(ReadHistoryRequest(**EVERYTHING)))).changes[0].event.kv.mod_revision == 7
    error = await refused(anext(aiter(peer.history.Follow(FollowRequest(from_revision=6, **EVERYTHING)))))
    assert "the history begins at revision 7, made " in error.message
    caught_up = [await first(aiter(peer.history.Follow(FollowRequest(**EVERYTHING))))]
    assert [change.event.kv.mod_revision for one in caught_up for change in one.changes] == [7]


async def test_prefix_is_pruned_according_to_its_own_retention_age(peer: Peer) -> None:
    def ages(*prefixes: bytes) -> HistoryBudgetRequest:
        return HistoryBudgetRequest(budget=HistoryBudget(prefixes=[{"prefix": one} for one in prefixes]))

    for request, reason in (
        (ages(b"a", b"a"), "given twice"),
        (ages(b""), "1 to 1024 bytes"),
        (ages(*[b"%d" % one for one in range(65)]), "not 65"),
    ):
        assert reason in (await refused(peer.history.Budget(request))).message
    await peer.history.Budget(ages(b"a"))
    peer.server.clock += 1
    await peer.server.space.prune_history()
    answer = await peer.history.Budget(HistoryBudgetRequest())
    assert (answer.first_revision, answer.whole_revision) == (1, 7)
    error = await refused(first(peer.history.Read(ReadHistoryRequest(from_revision=2, **EVERYTHING))))
    assert "the history of some of these keys begins at revision 7" in error.message
    others = await first(peer.history.Read(ReadHistoryRequest(key=b"b", range_end=b"\0", from_revision=2)))
    assert others.changes[0].event.kv.mod_revision < 7
