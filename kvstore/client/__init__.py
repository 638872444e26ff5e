"""The Python client: `from kvstore.client import Client`, or SyncClient for programs without asyncio.

Names are imported on first use, so that `import kvstore.client.errors` does not import grpc.
"""

from typing import TYPE_CHECKING

from kvstore.client.lazy import lazy_exports

if TYPE_CHECKING:
    from kvstore.client import errors, txn
    from kvstore.client.client import Client
    from kvstore.client.consumer import DeadLetter
    from kvstore.client.errors import (
        ClientError,
        KvstoreWarning,
        MessagesPruned,
        NotANumber,
        OutOfBounds,
        VersionConflict,
    )
    from kvstore.client.history import (
        CaughtUp,
        Difference,
        Differences,
        HistoryRetention,
        KeptHistory,
        PastKeys,
    )
    from kvstore.client.history.erasure import EraseResult, Erasure, ErasureProgress, Erasures
    from kvstore.client.keep_alive import KeepAlive
    from kvstore.client.quotas import ClusterLimits, PrefixQuota, Quotas, TopicLimits, UserQuota
    from kvstore.client.recipes.election import Election
    from kvstore.client.recipes.lock import Lock
    from kvstore.client.recipes.session import Session
    from kvstore.client.sync import SyncClient
    from kvstore.client.types import (
        Alarm,
        AlarmList,
        AppendResult,
        Change,
        ClusterTime,
        CompactResult,
        DeleteResult,
        Downgrade,
        Event,
        ExpireResult,
        FolderSize,
        GetResult,
        HashKv,
        Header,
        IncrementResult,
        KeyValue,
        LeaseGrant,
        LeaseKept,
        LeaseList,
        LeaseRevoked,
        LeaseTtl,
        Member,
        MemberClock,
        MemberList,
        Message,
        Peer,
        PeerLink,
        PeerList,
        PutResult,
        Shipping,
        SignalResult,
        SnapshotPart,
        Status,
        StreamEvent,
        SubmitResult,
        TtlChange,
        TtlResult,
        TxnResult,
        WatchResponse,
    )
    from kvstore.client.view import View
    from kvstore.client.watch import Watch


__all__ = [
    "Alarm",
    "AlarmList",
    "AppendResult",
    "CaughtUp",
    "Change",
    "Client",
    "ClientError",
    "ClusterTime",
    "CompactResult",
    "DeadLetter",
    "DeleteResult",
    "Difference",
    "Differences",
    "Downgrade",
    "Election",
    "EraseResult",
    "Erasure",
    "ErasureProgress",
    "Erasures",
    "Event",
    "ExpireResult",
    "FolderSize",
    "GetResult",
    "HashKv",
    "Header",
    "HistoryRetention",
    "KeptHistory",
    "IncrementResult",
    "KeepAlive",
    "KeyValue",
    "KvstoreWarning",
    "LeaseGrant",
    "LeaseKept",
    "LeaseList",
    "LeaseRevoked",
    "LeaseTtl",
    "Lock",
    "Member",
    "MemberClock",
    "MemberList",
    "Message",
    "MessagesPruned",
    "NotANumber",
    "OutOfBounds",
    "PastKeys",
    "Peer",
    "PeerLink",
    "PeerList",
    "PrefixQuota",
    "ClusterLimits",
    "PutResult",
    "Quotas",
    "Session",
    "Shipping",
    "SnapshotPart",
    "Status",
    "SignalResult",
    "StreamEvent",
    "SubmitResult",
    "SyncClient",
    "TopicLimits",
    "TtlChange",
    "TtlResult",
    "TxnResult",
    "UserQuota",
    "VersionConflict",
    "View",
    "Watch",
    "WatchResponse",
    "errors",
    "txn",
]

_SOURCES = [
    # These do not import grpc.
    "errors",
    "types",
    # `Client` needs these.
    "txn",
    "preload",
    "client",
    "history",
    "history.erasure",
    "quotas",
    "lease",
    "watch",
    "view",
    "recipes",
    # Only some programs need these.
    "consumer",
    "sync",
]
__getattr__, __dir__ = lazy_exports(__name__, _SOURCES)
