"""The Python client: `from kvstore.client import Client`, or SyncClient for programs without asyncio.

Names are imported on first use, so that `import kvstore.client.errors` does not import grpc.
"""

import importlib
import sys
from typing import TYPE_CHECKING, Any

from kvstore.client.former_names import FormerNames

if TYPE_CHECKING:
    from kvstore.client import errors, txn
    from kvstore.client.client import Client
    from kvstore.client.consumer import DeadLetter
    from kvstore.client.erasure import EraseResult, Erasure, ErasureProgress, Erasures
    from kvstore.client.errors import ClientError, MessagesPruned, NotANumber, OutOfBounds
    from kvstore.client.history import CaughtUp, Difference, Differences, HistoryBudget, HistoryRetention, PastKeys
    from kvstore.client.lease import KeepAlive
    from kvstore.client.quotas import PrefixQuota, Quotas, TopicLimits, UserQuota
    from kvstore.client.recipes.election import Election
    from kvstore.client.recipes.lock import Lock
    from kvstore.client.recipes.session import Session
    from kvstore.client.sync import SyncClient
    from kvstore.client.types import (
        Alarm,
        AlarmList,
        Change,
        ClusterTime,
        CompactResult,
        DeleteResult,
        Downgrade,
        Event,
        ExpireResult,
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
        SnapshotPart,
        Status,
        SubmitResult,
        TtlChange,
        TtlResult,
        TxnResult,
        WatchResponse,
    )
    from kvstore.client.watch import Watch

sys.meta_path.append(FormerNames())

__all__ = [
    "Alarm",
    "AlarmList",
    "CaughtUp",
    "Change",
    "Client",
    "ClientError",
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
    "GetResult",
    "HashKv",
    "Header",
    "HistoryBudget",
    "HistoryRetention",
    "IncrementResult",
    "KeepAlive",
    "KeyValue",
    "LeaseGrant",
    "LeaseKept",
    "LeaseList",
    "LeaseRevoked",
    "LeaseTtl",
    "Lock",
    "Member",
    "MemberList",
    "Message",
    "MessagesPruned",
    "NotANumber",
    "OutOfBounds",
    "PastKeys",
    "Peer",
    "PeerLink",
    "PeerList",
    "ClusterTime",
    "MemberClock",
    "PrefixQuota",
    "PutResult",
    "Quotas",
    "Session",
    "Shipping",
    "SnapshotPart",
    "Status",
    "SyncClient",
    "SubmitResult",
    "TtlChange",
    "TtlResult",
    "TxnResult",
    "TopicLimits",
    "UserQuota",
    "Watch",
    "WatchResponse",
    "errors",
    "txn",
]

_MODULES = {
    "CaughtUp": "history",
    "Client": "client",
    "ClientError": "errors",
    "DeadLetter": "consumer",
    "Difference": "history",
    "Differences": "history",
    "Election": "recipes.election",
    "EraseResult": "erasure",
    "Erasure": "erasure",
    "ErasureProgress": "erasure",
    "Erasures": "erasure",
    "HistoryBudget": "history",
    "HistoryRetention": "history",
    "KeepAlive": "lease",
    "Lock": "recipes.lock",
    "MessagesPruned": "errors",
    "NotANumber": "errors",
    "OutOfBounds": "errors",
    "PastKeys": "history",
    "PrefixQuota": "quotas",
    "Quotas": "quotas",
    "Session": "recipes.session",
    "SyncClient": "sync",
    "TopicLimits": "quotas",
    "UserQuota": "quotas",
    "Watch": "watch",
}


def __getattr__(name: str) -> Any:
    if name in ("errors", "txn"):
        return importlib.import_module(f"kvstore.client.{name}")
    if name not in __all__:
        raise AttributeError(f"module 'kvstore.client' has no attribute {name!r}")
    return getattr(importlib.import_module(f"kvstore.client.{_MODULES.get(name, 'types')}"), name)
