"""Prints the requests in the logs of a stopped cluster as etcd would have logged them: a JSON list, in base64.

    python -m tests.compat.suites.robustness_log DATA_DIRECTORY...

The robustness test replays them in its model, to know what each watch and each historical read should have returned.
"""

import base64
import json
import struct
import sys
from collections.abc import Iterator
from hashlib import blake2b
from pathlib import Path

from kvstore.pb.command_pb2 import Request
from kvstore.store.state.command import decode_batch
from kvstore.store.state.mvcc.encoding import field
from raft.storage.dump import LogImage, Record
from raft.storage.record import RecordType
from raft.types import EntryKind
from raft.varint import varint
from tests.compat.suites.robustness_member import KEPT

# The numbers of the fields in etcd's InternalRaftRequest
FIELDS = {"put": 4, "delete_range": 5, "txn": 6, "compaction": 7, "lease_grant": 8, "lease_revoke": 9}
WITHOUT_EFFECT_ON_KEYS = {"member_publish", "cluster_version", "feature_level", "lease_checkpoint", "history", "quota"}


def entries_of(directory: Path) -> dict[int, Record]:
    """Return a member's committed entries by index.

    Entries past the recorded commit index are included, because the test ends with a write that all members apply.
    """
    segments = {path.name: path for folder in (KEPT, "log") for path in (directory / folder).glob("*.log")}
    entries: dict[int, Record] = {}
    commit = 0
    for record in LogImage(directory, [segments[name] for name in sorted(segments)]).records():
        if record.type is RecordType.ENTRY:
            entries[record.index] = record
        elif record.type is RecordType.STATE:
            commit = record.index
        elif record.type in {RecordType.TRUNCATE, RecordType.RESET}:
            last = record.index if record.type is RecordType.TRUNCATE else commit
            entries = {index: entry for index, entry in entries.items() if index <= last}
    return entries


def requests(directories: list[Path]) -> Iterator[Request]:
    """Yield the cluster's requests in order. All logs are merged, since installing a snapshot leaves a gap."""
    logs = [entries_of(directory) for directory in directories]
    newest: dict[int, tuple[int, int]] = {}
    for index in range(1, max(max(log, default=0) for log in logs) + 1):
        versions = {(log[index].term, log[index].kind, log[index].body) for log in logs if index in log}
        assert len(versions) == 1, f"the members have {len(versions)} versions of entry {index}"
        _, kind, data = versions.pop()
        for request in decode_batch(data).requests if kind is EntryKind.COMMAND and data else ():
            # A forwarded request is not applied if a later one from its member has overtaken it
            # (kvstore/store/requests/DESIGN.md).
            if (request.boot, request.sequence) > newest.get(request.member, (0, 0)):
                newest[request.member] = request.boot, request.sequence
                yield request


def in_etcds_form(request: Request) -> bytes:
    name = request.WhichOneof("op")
    if name == "lease_grant" and not request.lease_grant.ID:
        # etcd chooses the ID before logging the request; kvstore computes it on apply (kvstore/store/state/leases.py).
        identity = struct.pack(">QQQQ", request.member, request.boot, request.sequence, 0)
        request.lease_grant.ID = int.from_bytes(blake2b(identity, digest_size=8).digest()) >> 1
    if name == "lease_revoke":
        # Only an expiry revokes several leases, and none expires: they last two hours
        (lease,) = request.lease_revoke.ids
        body = b"\x08" + varint(lease)
    else:
        body = getattr(request, name).SerializeToString()
    return field(varint(FIELDS[name] << 3 | 2), body)


if __name__ == "__main__":
    found = requests([Path(name) for name in sys.argv[1:]])
    encoded = [in_etcds_form(request) for request in found if request.WhichOneof("op") not in WITHOUT_EFFECT_ON_KEYS]
    print(json.dumps([base64.b64encode(request).decode() for request in encoded]))
