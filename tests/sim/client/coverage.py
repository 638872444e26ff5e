"""Counts which writing RPCs were sent, repeated and delayed. The table of RPCs says which there are.

A request is *repeated* if it was sent again with the same idempotency key or, if it takes none, the same bytes. It is
*late* if a further copy with its key reached the log after the first copy had been applied for a while.
"""

from collections import Counter
from contextlib import AbstractContextManager
from typing import Any, Final, final
from unittest.mock import patch

from kvstore.common.idempotency import IDEMPOTENCY_KEY
from kvstore.common.rpcs import RPCS, Idempotency
from kvstore.pb.keys_pb2 import PutManyRequest
from kvstore.rpc.client.connector import Connector
from kvstore.rpc.wire.framing import PREFIX_BYTES
from kvstore.state.command import decode_batch
from raft.testing.loop import MILLISECOND
from raft.types import EntryKind
from tests.sim.member.checks import KEY_AT
from tests.sim.member.world import World

_LATE: Final = 100 * MILLISECOND

# The writes that no program sends. tests/sim/test_client.py demands that every other one is sent.
OMITTED: Final = (
    # They change the members that the faults and the checks rely on.
    *(f"/etcdserverpb.Cluster/Member{verb}" for verb in ("Add", "Remove", "Update", "Promote")),
    *(f"/etcdserverpb.Maintenance/{name}" for name in ("Alarm", "Defragment", "MoveLeader", "Downgrade")),
    *(f"/kvstore.v1.Peers/{name}" for name in ("SetVoters", "Invite", "Repair", "CorrectTime")),
    # The programs do not log in.
    *(f"/etcdserverpb.Auth/{name}" for name in ("AuthEnable", "AuthDisable", "Authenticate")),
    # The streams are compared with the whole history, so none of it is pruned.
    "/kvstore.v1.Tasks/SkipPruned",
    # It needs RocksDB.
    "/kvstore.v1.History/Erase",
)
WRITES: Final = [path for path, rpc in RPCS.items() if rpc.idempotency is not Idempotency.READ and path not in OMITTED]
MARKS: Final = (
    *(f"write_{outcome}" for outcome in ("returned", "refused", "unknown")),
    *(f"held_by_{way}" for way in ("lock", "election", "lock_rpc", "campaign_rpc")),
    "lock_lost",
    *(f"sent {path}" for path in WRITES),
)


@final
class Coverage:
    def __init__(self, world: World) -> None:
        self._world = world
        self._first_paths: dict[bytes, str] = {}  # by the identity of a request

    def counting(self) -> AbstractContextManager[object]:
        start_call = Connector._start_call
        counted: set[Any] = set()  # a call that waits for its connection is started twice

        def start_and_count(connector: Connector, stream: Any) -> None:
            loop = self._world.loop
            is_of_program = loop.current is loop.root
            if is_of_program and stream.method.path in WRITES and stream not in counted:
                counted.add(stream)
                self._count(stream)
            start_call(connector, stream)

        return patch.object(Connector, "_start_call", start_and_count)

    def _count(self, stream: Any) -> None:
        marks = self._world.marks
        marks[f"sent {stream.method.path}"] += 1
        for identity in _identities(stream):
            if identity in self._first_paths:
                marks[f"repeated {self._first_paths[identity]}"] += 1
            else:
                self._first_paths[identity] = stream.method.path

    def count_late_copies(self) -> None:
        world = self._world
        first_applied_at: dict[bytes, int] = {}
        for index, entry in sorted(world.log.items()):
            if entry.kind != EntryKind.COMMAND:
                continue
            for request in decode_batch(entry.data).requests:
                key = request.idempotency_tag[KEY_AT:]
                delay = world.applied_at[index] - first_applied_at.setdefault(key, world.applied_at[index])
                if key in self._first_paths and delay > _LATE:
                    world.marks[f"late {self._first_paths[key]}"] += 1


def _identities(stream: Any) -> list[bytes]:
    path = stream.method.path
    if stream.unary_request is None:
        return []
    if path == "/kvstore.v1.Keys/PutMany":
        return [key.encode() for key in PutManyRequest.FromString(stream.unary_request[PREFIX_BYTES:]).idempotency_keys]
    if RPCS[path].key_level is None:
        return [path.encode() + stream.unary_request]
    return [value for name, value in stream.metadata_headers if name == IDEMPOTENCY_KEY.encode()]


def report(marks: Counter[str]) -> str:
    columns = ("sent", "repeated", "late")
    lines = [f"{'writing RPC':<44}" + "".join(f"{column:>10}" for column in columns)]
    lines += [f"{path:<44}" + "".join(f"{marks[f'{column} {path}']:10,}" for column in columns) for path in WRITES]
    lines.append("omitted: " + ", ".join(path.rpartition("/")[2] for path in OMITTED))
    return "\n".join(lines)
