"""After very many changes and a compaction, the state at random revisions matches a model.

This command prints the CPU times of the queries:

CHANGES=1000000 pytest -s -m long tests/kvstore/store/mvcc/test_history_large.py
"""

import os
import time
from pathlib import Path
from random import Random

import pytest

from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.pb.history_pb2 import ReadHistoryRequest
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key, is_delete
from kvstore.store.state.mvcc.history.changes import read_history
from kvstore.store.state.mvcc.history.log import events_of
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.history.state import state_at
from tests.kvstore.store.state.support import State

CHANGES = int(os.environ.get("CHANGES", "100000"))
KEYS = CHANGES // 10
STATES = int(os.environ.get("STATES", "100"))
ENTRY = 200  # requests per entry
PARTS = 10  # the keys are split into this many parts; most states are checked in only one part
WHOLE = 5  # the number of states that are checked in all parts


def name(number: int) -> bytes:
    return b"key-%07d" % number


async def check(state: State, at: int, part: int, expected: list[int]) -> None:
    """Check that one part of the keys has the expected state at revision `at`."""
    found = 0
    async for kvs in state_at(state.store, name(part * KEYS // PARTS), name((part + 1) * KEYS // PARTS), at):
        for kv in map(KeyValue.FromString, kvs):
            assert kv.value == b"%d" % kv.mod_revision
            found += hash((kv.key, kv.mod_revision))
    assert found == expected[part], at


@pytest.mark.long
@pytest.mark.timeout(1800)
async def test_past_states_of_a_large_store_match_a_model(tmp_path: Path) -> None:
    state = State(tmp_path / "state")
    rng = Random(21)
    wanted = sorted(rng.sample(range(2, CHANGES), STATES))
    live: dict[bytes, int] = {}  # key -> its last revision
    expected: dict[int, list[int]] = {}
    revision, hashed = 1, [0] * PARTS  # for each part, the sum of the hashes of its live keys and their revisions
    while revision < CHANGES:
        requests: list[PutRequest | DeleteRangeRequest] = []
        for _ in range(ENTRY):
            number = rng.randrange(KEYS)
            key = name(number)
            part = number * PARTS // KEYS
            revision += 1
            hashed[part] -= hash((key, live[key])) if key in live else 0
            if key in live and rng.random() < 0.2:
                requests.append(DeleteRangeRequest(key=key))
                del live[key]
            else:
                requests.append(PutRequest(key=key, value=b"%d" % revision))
                live[key] = revision
                hashed[part] += hash((key, revision))
            if wanted and revision == wanted[0]:
                expected[wanted.pop(0)] = hashed.copy()
        await state.apply(*requests)
        state.sinks.answers.clear()
        state.sinks.revisions.clear()
    assert state.store.current_revision == revision
    await state.apply(CompactionRequest(revision=revision))
    seconds = []
    for place, at in enumerate(rng.sample(sorted(expected), STATES)):
        began = time.process_time()
        for part in range(PARTS) if place < WHOLE else (rng.randrange(PARTS),):
            await check(state, at, part, expected[at])
        seconds.append(time.process_time() - began)
    replayed: dict[bytes, int] = {}
    async for events in events_of(state.store, b"\0", None, schema.event_from(0), schema.event_from(revision + 1)):
        for row, event in events:
            if is_delete(event):
                del replayed[event_key(event)]
            else:
                replayed[event_key(event)] = schema.split_event(row)[0]
    assert replayed == live
    began = time.process_time()
    async for _ in read_history(state.store, ReadHistoryRequest(key=b"key-0000021")):
        pass
    key_seconds = time.process_time() - began
    print(f"{CHANGES} changes of {KEYS} keys: all changes of a key took {key_seconds:.2f} s")
    print(f"{STATES} states are right; all keys took {sorted(seconds[:WHOLE])[WHOLE // 2]:.2f} s")
    first = sorted(expected)[STATES // 2]
    began = time.process_time()
    await state.apply(HistoryCommand(forget=first))
    await Compactor(state.store).run()
    print(f"forgetting {first} revisions took {time.process_time() - began:.2f} s")
    for at in sorted(expected)[STATES // 2 :]:
        await check(state, at, rng.randrange(PARTS), expected[at])
    state.close()
