"""Applies the pickled logs on its standard input, and prints the hashes of their rows and responses.

Each build runs its own copy of this file, and the hashes are compared. So the way to compute them must not change.
"""

import asyncio
import json
import marshal
import pickle
import sys
import tempfile
from contextlib import closing, suppress
from pathlib import Path
from zlib import crc32

import structlog

from kvstore.errors import KvError
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.store.state.applier import Applier
from kvstore.store.state.command import decode_batch
from kvstore.store.state.mvcc.store import MvccStore
from raft.types import Entry

HASHES = 20  # for a long log; the last state alone would hide a difference in rows that are deleted later


class Responses(list):
    watched = False
    members = events = applied = lambda *_: None

    def results(self, results):
        # A release may reword an error, unless the text is stored.
        self.extend(result.code.name if isinstance(result, KvError) else result.body for _, result in results)


async def hashes_of(log):
    hashes = []
    interval = 1 + len(log) // HASHES
    responses = Responses()
    requests = (request for data in reversed(log) for request in decode_batch(data).requests)
    sender = next(requests)  # only the member that has received a request builds its response
    with tempfile.TemporaryDirectory() as folder, closing(MvccStore.open(Path(folder, "store"))) as store:
        applier = Applier(store, Tasks(store), sender.member, sender.boot, responses)
        # Members never log some requests at a low level. The hashes end at an entry that this build cannot apply.
        with suppress(Exception):
            for index, data in enumerate(log, 1):
                await applier.apply([Entry(index, 1, data)])
                if index % interval == 0 or index == len(log):
                    rows = store.engine.scan(b"\0", b"\xff").rest()
                    encoded = marshal.dumps(rows + responses, 0)  # version 0 ignores the identity of objects
                    hashes.append(crc32(encoded))
                    responses.clear()
    return hashes


def replay(log):
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    return asyncio.run(hashes_of(log))


if __name__ == "__main__":
    print(json.dumps([replay(log) for log in pickle.load(sys.stdin.buffer)]))
