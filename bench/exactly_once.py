"""`make bench WHAT=exactly-once`: what idempotency keys cost put-50, and memory.

python -m bench.exactly_once speed [--turns N]      put-50 with and without keys, in turns on two live clusters
python -m bench.exactly_once memory [--writes N]    one member's apply, in this process and without Raft or gRPC
"""

import argparse
import os
import tempfile
import time
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Final

from bench import h2
from bench.__main__ import event_loop
from bench.clusters import cluster, resident_bytes
from bench.load import Load, connect, disconnect
from bench.measure import Effort, Scene, as_numbers, check, seed
from bench.rows import MIB, PUT
from bench.turns import TURN, TURNS, Numbers, compare
from kvstore.common.idempotency import IDEMPOTENCY_KEY, timed_key
from kvstore.mvcc import schema
from kvstore.mvcc.store import MvccStore
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.state.applier import Applier
from kvstore.state.command import Op, encode_batch, encode_head, encode_tail
from kvstore.state.receipts import DIGEST_BYTES, generation_of
from raft.types import Entry

CLIENTS: Final = 50
LOG_RATE: Final = 10_000  # writes per second of log time
ENTRY_WRITES: Final = 500

_HEADER: Final = b"\x10" + h2.text(IDEMPOTENCY_KEY)  # never indexed


class KeyedConnection:
    """Sends a new timed idempotency key with each call, as our client does: as the last header, and not indexed."""

    def __init__(self, connection: h2.Connection) -> None:
        self._connection = connection
        self._numbers = count(int.from_bytes(os.urandom(8), "big") >> 1)

    def call(self, path: str, message: bytes, done: h2.Done) -> None:
        # The real client's keys are random. A counter is cheaper, and the generator shares the cores with the members.
        key = b"\x22@%012x.%020d" % (time.time_ns() // 1_000_000, next(self._numbers))  # with its length
        self._connection.call(path, message, done, _HEADER + key)

    async def close(self) -> None:
        await self._connection.close()


async def _turn(scene: Scene, has_keys: bool) -> Numbers:
    before = await scene.state()
    opened: list[Any] = await connect([scene.leader_url], CLIENTS)
    used = [KeyedConnection(one) for one in opened] if has_keys else opened
    try:
        load = Load(list(used), PUT(scene.keys), scene.members.pids)
        measured = await load.closed(CLIENTS, scene.effort.seconds, scene.effort.warm_up)
    finally:
        await disconnect(opened)
    check(measured, before, await scene.state())
    numbers = as_numbers(measured)
    return {"put-50": numbers["rate"], "puts per CPU second of the members": 1e6 / numbers["cpu_us"]}


async def speed(turns: int) -> None:
    effort = replace(Effort(), **TURN)
    async with cluster("kvstore") as plain, cluster("kvstore") as keyed:
        scenes = {"without": Scene(*plain, effort), "with keys": Scene(*keyed, effort)}
        for scene in scenes.values():
            await seed(scene, 5000)
        await compare({name: partial(_turn, scene, name != "without") for name, scene in scenes.items()}, turns)


class _NoSinks:
    watched = False

    def __getattr__(self, name: str) -> Any:
        return lambda *_: None


def _entry(number: int, has_keys: bool, puts: list[bytes]) -> bytes:
    time_ms = 1_700_000_000_000 + number * ENTRY_WRITES * 1000 // LOG_RATE
    head = encode_head(1, 1)
    tag = bytes(DIGEST_BYTES) + generation_of(time_ms) + timed_key(time_ms, "").encode()
    requests = [
        encode_tail(head, Op.PUT, put, sequence, "", 0, "", tag + os.urandom(8).hex().encode() if has_keys else b"")
        for sequence, put in enumerate(puts, number * ENTRY_WRITES)
    ]
    return encode_batch(time_ms * 1_000_000, requests)


async def memory(writes: int, has_keys: bool) -> None:
    print(f"In-process apply of puts to {ENTRY_WRITES} keys, {LOG_RATE:,} per second of log time; all history is kept.")
    print("| writes | RSS, MB | remembered, MB | store on disk, MB |\n|---|---|---|---|")
    puts = [PutRequest(key=b"key%d" % at, value=b"value").SerializeToString() for at in range(ENTRY_WRITES)]
    level = FeatureLevel(level=schema.LEVEL_WRITES).SerializeToString()
    entries = max(10, writes // ENTRY_WRITES)
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        store = MvccStore.open(Path(folder))
        sinks: Any = _NoSinks()
        applier = Applier(store, 1, 1, sinks)
        data = encode_batch(1, [encode_tail(encode_head(1, 1), Op.FEATURE_LEVEL, level, 1, "", 0, "")])
        for number in range(entries + 1):
            await applier.apply([Entry(number + 1, 1, data)])
            data = _entry(number + 1, has_keys, puts)
            if number and not number % (entries // 10):
                sizes = (resident_bytes(os.getpid()), store.receipt_bytes, store.engine.size_bytes())
                print(f"| {number * ENTRY_WRITES:,} |", *[f"{size / MIB:.0f} |" for size in sizes], flush=True)
        assert store.current_revision == 1 + entries * ENTRY_WRITES, "not all writes were applied"
        store.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=("speed", "memory"))
    parser.add_argument("--turns", type=int, default=TURNS)
    parser.add_argument("--writes", type=int, default=10_000_000)
    parser.add_argument(
        "--without-keys", action="store_true", help="measure the memory of the same writes without keys"
    )
    options = parser.parse_args()
    is_speed = options.what == "speed"
    event_loop()(speed(options.turns) if is_speed else memory(options.writes, not options.without_keys))


if __name__ == "__main__":
    main()
