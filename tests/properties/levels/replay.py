"""python replay.py LOGS LEVEL: prints one line for each log, with its name and the hashes of the states that it passes.

The previous release runs this file too, so it imports no tests, and only such internals as both builds have.
"""

import asyncio
import json
import pickle
import sys
import tempfile
from contextlib import closing, suppress
from hashlib import sha256
from pathlib import Path

import structlog

from kvstore.mvcc.store import MvccStore
from kvstore.pb.command_pb2 import Request
from kvstore.state.applier import Applier
from kvstore.state.command import decode_batch
from raft.types import Entry

HASHES = 20  # for a long log; the last state alone would hide a difference in rows that are deleted later


class NoSinks:
    watched = False
    members = events = results = applied = lambda *_: None


def at_level(log, level):
    """Yield the log's entries, changed so that the first one raises the cluster to `level`, and none beyond it."""
    for number, data in enumerate(log):
        batch = decode_batch(data)
        if number == 0:
            batch.requests.insert(0, Request(member=2**63, boot=1, sequence=1, feature_level={}))
        for request in batch.requests:
            if request.HasField("feature_level"):
                request.feature_level.level = level
        yield batch.SerializeToString()


def hash_rows(store):
    return sha256(repr(store.engine.scan(b"\0", b"\xff").rest()).encode()).hexdigest()[:8]


async def replay(log, level):
    hashes = []
    interval = 1 + len(log) // HASHES
    with tempfile.TemporaryDirectory() as folder, closing(MvccStore.open(Path(folder, "store"))) as store:
        applier = Applier(store, 0, 1, NoSinks())
        # Members never log some requests at a low level. The hashes end at an entry that this build cannot apply.
        with suppress(Exception):
            for index, data in enumerate(at_level(log, level), 1):
                await applier.apply([Entry(index, 1, data)])
                if index % interval == 0 or index == len(log):
                    hashes.append(hash_rows(store))
    return hashes


async def main(path, level):
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    for name, log in pickle.loads(path.read_bytes()):
        print(json.dumps([name, await replay(log, level)]), flush=True)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), int(sys.argv[2])))
