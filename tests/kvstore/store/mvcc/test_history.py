"""History records who made each change and when, even before the compact revision."""

from pathlib import Path
from typing import Any

import pytest

from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.history_pb2 import Change, Place, ReadHistoryRequest
from kvstore.store.state.command import Op, encode_batch, encode_request
from kvstore.store.state.mvcc.history import log
from kvstore.store.state.mvcc.history.changes import read_history
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.schema import event_from
from tests.kvstore.store.state.support import Entry, State


async def read(state: State, **fields: Any) -> list[Change]:
    request = ReadHistoryRequest(key=b"\0", range_end=b"\0")
    request.MergeFrom(ReadHistoryRequest(**fields))
    found: list[Change] = []
    with state.store.view() as view:
        async for changes in read_history(view, request):
            assert changes
            found += changes
    return found


async def test_history_returns_every_change_with_filters_and_paging(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log, "LIST_EVENTS", 2)
    monkeypatch.setattr("kvstore.store.state.mvcc.reads.search.ROWS_MAX", 2)
    state = State(tmp_path / "s")
    sequence = 0
    for index in range(1, 6):
        requests = []
        for at in range(3):
            sequence += 1
            raw = pb.PutRequest(key=b"k%d" % at, value=b"%d" % index).SerializeToString()
            requests.append(encode_request(Op.PUT, raw, 7, 1, sequence, "ann", 0, f"r{sequence}"))
        await state.feed([Entry(index, encode_batch(index * 100, requests), term=index)])
    state.sequence = sequence
    deleted = await state.delete(b"k", b"l")
    everything = await read(state)
    await state.apply(pb.CompactionRequest(revision=deleted))
    await Compactor(state.store).run()
    assert await read(state) == everything
    assert len(everything) == 18
    fourth = everything[3]
    assert (fourth.event.kv.key, fourth.event.kv.mod_revision) == (b"k0", 5)
    assert (fourth.index, fourth.term, fourth.time, fourth.member) == (2, 2, 200, 7)
    assert (fourth.user, fourth.request_id) == ("ann", "r4")
    assert [change.event.type for change in everything[-3:]] == [1, 1, 1]
    assert {change.event.kv.mod_revision for change in everything[-3:]} == {deleted}
    assert await read(state, from_revision=5, to_revision=7) == everything[3:6]
    assert await read(state, from_revision=5, limit=5) == everything[3:8]
    assert await read(state, range_end=b"k1") == [one for one in everything if one.event.kv.key == b"k0"]
    assert await read(state, from_revision=99) == []
    assert await read(state, backwards=True) == everything[::-1]
    assert await read(state, backwards=True, from_revision=5, to_revision=7, limit=2) == everything[5:3:-1]
    assert await read(state, kind=Change.DELETE) == everything[-3:]
    assert await read(state, kind=Change.PUT, user="ann", limit=20) == everything[:-3]
    assert await read(state, user="bob") == []
    for backwards in (False, True):
        pages: list[Change] = []
        while page := await read(
            state,
            backwards=backwards,
            limit=4,
            **({"after": Place(revision=pages[-1].event.kv.mod_revision, sub=pages[-1].sub)} if pages else {}),
        ):
            pages += page
        assert pages == (everything[::-1] if backwards else everything)
    state.close()


async def test_backward_read_survives_the_pruning_of_older_changes(tmp_path: Path) -> None:
    state = State(tmp_path / "s")
    await state.apply(*[pb.PutRequest(key=key) for key in [b"other"] * 60 + [b"k"] * 200])
    lists = log.events_of(state.store, b"k", b"l", event_from(0), event_from(999), backwards=True, list_events=1)
    events = await anext(lists)
    await state.forget(50)
    events += [event async for later in lists for event in later]
    assert len(events) == 200
    state.close()
