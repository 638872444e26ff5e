"""The results of calls: frozen dataclasses that `of` builds from protobuf messages. Keys and values are bytes.

Defining a dataclass takes about a millisecond, so each module is loaded on first use. None of them imports protobuf.
"""

from typing import TYPE_CHECKING

from kvstore.client.lazy import lazy_exports

if TYPE_CHECKING:
    from kvstore.client.types.arguments import Bytes, key_range, prefix_end, to_bytes
    from kvstore.client.types.changes import Change, Message, TtlChange
    from kvstore.client.types.events import Event, StreamEvent, WatchResponse
    from kvstore.client.types.keys import (
        CompactResult,
        DeleteResult,
        FolderSize,
        GetResult,
        Header,
        KeyValue,
        PutResult,
    )
    from kvstore.client.types.leases import LeaseGrant, LeaseKept, LeaseList, LeaseRevoked, LeaseTtl
    from kvstore.client.types.maintenance import Alarm, AlarmList, Downgrade, HashKv, SnapshotPart, Status
    from kvstore.client.types.members import (
        ClusterTime,
        Member,
        MemberAdded,
        MemberClock,
        MemberList,
        Peer,
        PeerLink,
        PeerList,
        Shipping,
    )
    from kvstore.client.types.transactions import (
        AppendResult,
        ExpireResult,
        IncrementResult,
        OpResult,
        SignalResult,
        SubmitResult,
        TtlResult,
        TxnResult,
    )

__all__ = [
    "Alarm",
    "AlarmList",
    "AppendResult",
    "Bytes",
    "Change",
    "ClusterTime",
    "CompactResult",
    "DeleteResult",
    "Downgrade",
    "Event",
    "ExpireResult",
    "FolderSize",
    "GetResult",
    "HashKv",
    "Header",
    "IncrementResult",
    "KeyValue",
    "LeaseGrant",
    "LeaseKept",
    "LeaseList",
    "LeaseRevoked",
    "LeaseTtl",
    "Member",
    "MemberAdded",
    "MemberClock",
    "MemberList",
    "Message",
    "OpResult",
    "Peer",
    "PeerLink",
    "PeerList",
    "PutResult",
    "Shipping",
    "SignalResult",
    "SnapshotPart",
    "Status",
    "StreamEvent",
    "SubmitResult",
    "TtlChange",
    "TtlResult",
    "TxnResult",
    "WatchResponse",
    "key_range",
    "prefix_end",
    "to_bytes",
]

if not TYPE_CHECKING:  # a type checker that saw `__getattr__` would accept any name
    __getattr__, __dir__ = lazy_exports(
        __name__, ["arguments", "keys", "transactions", "events", "changes", "leases", "members", "maintenance"]
    )
