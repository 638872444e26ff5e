"""The Python client: `from kvstore.client import Client`, or SyncClient for programs without asyncio.

Names are imported on first use, so that `import kvstore.client.errors` does not import grpc.
"""

import importlib
import sys
from typing import TYPE_CHECKING, Any

from kvstore.client.former_names import CURRENT_NAMES, FormerNames

if TYPE_CHECKING:
    from kvstore.client import errors, txn
    from kvstore.client.client import Client
    from kvstore.client.consumer import DeadLetter
    from kvstore.client.errors import ClientError, MessagesPruned, NotANumber, OutOfBounds
    from kvstore.client.history import CaughtUp, Difference, Differences, HistoryBudget, HistoryRetention, PastKeys
    from kvstore.client.history.erasure import EraseResult, Erasure, ErasureProgress, Erasures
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
        SignalResult,
        SnapshotPart,
        Status,
        SubmitResult,
        TtlChange,
        TtlResult,
        TxnResult,
        WatchResponse,
    )
    from kvstore.client.watch import Watch

sys.meta_path.insert(0, FormerNames())  # first, or a module of a moved package would be loaded a second time

__all__ = [
    "Alarm",
    "AlarmList",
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
    "PutResult",
    "Quotas",
    "Session",
    "Shipping",
    "SnapshotPart",
    "Status",
    "SignalResult",
    "SubmitResult",
    "SyncClient",
    "TopicLimits",
    "TtlChange",
    "TtlResult",
    "TxnResult",
    "UserQuota",
    "Watch",
    "WatchResponse",
    "errors",
    "txn",
]

# The modules that `__getattr__` searches for a name in `__all__`, in this order. The first two do not import grpc.
_MODULES = "errors types history history.erasure quotas lease watch recipes consumer client sync"


def __getattr__(name: str) -> Any:
    if name in ("errors", "txn") or f"kvstore.client.{name}" in CURRENT_NAMES:
        return importlib.import_module(f"kvstore.client.{name}")
    if name not in __all__:
        raise AttributeError(f"module 'kvstore.client' has no attribute {name!r}")
    modules = (importlib.import_module(f"kvstore.client.{module}") for module in _MODULES.split())
    return next(getattr(module, name) for module in modules if hasattr(module, name))
