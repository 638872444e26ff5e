"""Fills stores with a history of changes."""

from collections.abc import AsyncIterable
from pathlib import Path
from random import Random

from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_kv, is_delete
from kvstore.store.state.mvcc.history.retention import SECOND_NS
from tests.kvstore.store.state.support import State

DAY = 86_400 * SECOND_NS
Keys = dict[bytes, bytes]  # key -> encoded KeyValue


async def filled(path: Path) -> State:
    """Return a store with 100 hourly changes of 100 kB, of which all but the last ten are compacted."""
    state = State(path)
    for number in range(100):
        state.time = DAY * 1000 + number * 3600 * SECOND_NS
        await state.put(b"k%d" % (number % 5), bytes(100_000))
    await state.apply(pb.CompactionRequest(revision=91))
    return state


async def joined[T](lists: AsyncIterable[list[T]]) -> list[T]:
    return [one async for some in lists for one in some]


async def written(state: State, rng: Random, count: int) -> list[Keys]:
    """Apply random changes, and return the keys at each revision."""
    store = state.store
    states = [{}, {}]
    while len(states) <= count:
        key = b"k%02d" % rng.randrange(30)
        if rng.random() < 0.25:
            await state.delete(key, b"k%02d" % rng.randrange(30) if rng.random() < 0.2 else b"")
        else:
            value = rng.choice([b"a", b"b", b"x" * 5000])
            await state.apply(*[pb.PutRequest(key=key + b"\0" * at, value=value) for at in range(rng.randrange(1, 3))])
        while len(states) <= store.current_revision:
            revision = len(states)
            keys = dict(states[-1])
            scan = store.scan(schema.event_from(revision), schema.event_from(revision + 1))
            for _, event in scan.rest():
                kv = KeyValue.FromString(event_kv(event))
                keys.pop(kv.key, None)
                if not is_delete(event):
                    keys[kv.key] = event_kv(event)
            states.append(keys)
    return states
