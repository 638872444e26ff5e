"""`python -m bench.growth --tenfold`: what gets and puts lose when a member holds ten times as many keys.

Two clusters of one member each take short turns, so that both stores fit into the page cache. Gets are of scattered
keys, and come first because puts add keys. The stores are filled through the write path of apply while their members
are stopped, which is several times faster than through the network.
"""

import contextlib
import mmap
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from bench.clusters import cluster
from bench.measure import MIB, Effort, Scene, closed
from bench.messages import POOL, STEP, VALUE_BYTES, Keys
from bench.rows import GET, PUT
from bench.turns import Numbers, compare
from kvstore.mvcc.group.write_group import WriteGroup
from kvstore.mvcc.store import READ_AHEAD, MvccStore
from kvstore.server.data.folders import StateFolders
from kvstore.state.origins import encode_author, encode_plain_origin, encode_record

TURNS: Final = 24
TURN_SECONDS: Final = 0.4
WARM_UP_SECONDS: Final = 0.1
MAP_LOCKED: Final = 0x2000  # Linux's value; Python does not name it


async def fill(data_dir: Path, keys: Keys, count: int) -> None:
    """Adds keys to the store of a stopped member, as entries of plain puts would, and waits for the compactions."""
    store = MvccStore.open(StateFolders(data_dir).open_current())
    index = store.applied_index
    term = store.applied_term
    author = encode_author(1, "")
    with contextlib.closing(store):
        while keys.count < count:
            group = WriteGroup(store, emit_events=False)
            origins = []
            fresh = [keys.fresh() for _ in range(min(READ_AHEAD, count - keys.count))]
            group.read_ahead(fresh)
            for at, key in enumerate(fresh):
                start = group.current_revision * STEP % (len(POOL) - VALUE_BYTES)
                group.put_plain(key, POOL[start : start + VALUE_BYTES])
                origins.append(encode_plain_origin(group.revision_varint, at, author))
            group.put_record(encode_record(index, term, group.entry_time, origins))
            await group.settle()
            group.commit(index, term)
        await store.flush()
        while store.engine.merges_left:
            await store.budget().stall()


async def turn(scene: Scene, name: str) -> Numbers:
    found = await closed(scene, GET if name == "gets" else PUT, connections=100, each=10)
    return {f"{name}/s": found["rate"], "member's CPU, us": found["cpu_us"], "memory, MB": found["rss_mb"]}


def cached(path: Path) -> mmap.mmap:
    """Read a file into the page cache, and lock it there if permitted: some systems drop idle pages within a minute."""
    with path.open("rb") as file:
        mapped = partial(mmap.mmap, file.fileno(), 0, prot=mmap.PROT_READ)
        try:
            return mapped(flags=mmap.MAP_SHARED | mmap.MAP_POPULATE | MAP_LOCKED)
        except OSError:
            return mapped(flags=mmap.MAP_SHARED | mmap.MAP_POPULATE)


def fetched_bytes(scene: Scene) -> int:
    """How much the member has read from the disk."""
    return int(Path(f"/proc/{scene.members.pids[0]}/io").read_text().partition("read_bytes:")[2].split()[0])


async def compare_sizes(scenes: dict[str, Scene], turns: int) -> None:
    """Prints a table for gets and one for puts, and whether the page cache really held the stores."""
    with contextlib.ExitStack() as stack:
        for path in [path for scene in scenes.values() for path in scene.members.data_dir(0).rglob("*.sst")]:
            stack.enter_context(cached(path))
        for name in ("gets", "puts"):
            before = {side: fetched_bytes(scene) for side, scene in scenes.items()}
            await compare({side: partial(turn, scene, name) for side, scene in scenes.items()}, turns)
            for side, scene in scenes.items():
                print(f"{side}: {(fetched_bytes(scene) - before[side]) / MIB:,.1f} MB came from the disk")


async def measure(effort: Effort, turns: int) -> None:
    effort = replace(effort, seconds=TURN_SECONDS, warm_up=WARM_UP_SECONDS)
    scenes: dict[str, Scene] = {}
    async with contextlib.AsyncExitStack() as stack:
        for count in (effort.keys // 10, effort.keys):
            members, leader = await stack.enter_async_context(cluster("kvstore", size=1))
            scene = scenes[f"{count:,} keys"] = Scene(members, leader, effort)
            members.stop()
            await fill(members.data_dir(leader), scene.keys, count)
            await members.start()
        await compare_sizes(scenes, turns)
