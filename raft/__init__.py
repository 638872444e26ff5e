"""A Raft library that replicates a log of opaque bytes across several machines.

It has three levels. Member replicates a Python object with one call (raft/README.md). Node replicates bytes, with the
storage, transport and state machine that you give it (raft/NODE.md).

If you have an event loop, a disk or a network of your own, use the core alone. RawNode has no clock and does
no IO. It tells you what to do, in this order:

    raw.tick(); raw.step(message); raw.propose([b"x"])
    while raw.has_ready():
        ready = raw.ready()
        send(ready.messages)                 # they need not wait for our own fsync
        answer_reads(ready.reads)
        save(ready.hard_state, ready.entries, ready.must_sync)
        raw.saved(ready)
        send(ready.messages_after_save)      # these promise that something is on our disk
        apply(ready.committed); raw.applied(ready.committed[-1].index)

raft/DESIGN.md explains how it works; raft.testing.cluster runs a whole cluster in one thread of a test.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from raft.config import Config, NodeConfig
from raft.errors import (
    ChangeRefused,
    Compacted,
    ConfigError,
    Corrupt,
    DeadlineExceeded,
    Diverged,
    InUse,
    LostEntries,
    NotLeader,
    PeerRefused,
    ProposalDropped,
    RaftError,
    Removed,
    Stopped,
    StorageError,
    TooManyProposals,
    UnknownFormat,
)
from raft.types import (
    INDEX_MAX,
    NO_NODE,
    Configuration,
    ConfigurationChange,
    Entry,
    EntryKind,
    HardState,
    Index,
    NodeId,
    ReadState,
    Role,
    SnapshotMeta,
    Term,
)

if TYPE_CHECKING:
    from raft.core.ports import LogReader, Rng, Tracer
    from raft.core.progress import ProgressState
    from raft.core.status import ProgressStatus, Status
    from raft.member import Member
    from raft.member.state import State
    from raft.member.sync import SyncMember
    from raft.proposals import ProposalQueue, ProposalSource
    from raft.public import Node, RawNode
    from raft.ready import Ready
    from raft.runtime import Runtime
    from raft.snapshot import (
        MemorySnapshot,
        MemoryWriter,
        ReceivedSnapshot,
        SnapshotFailed,
        SnapshotFile,
        SnapshotReader,
        SnapshotWriter,
    )
    from raft.state_machine import SmallStateMachine, StateMachine
    from raft.storage.base import Loaded, LogStorage
    from raft.transport.base import Transport
    from raft.transport.grpc_network import Tls

# These names are imported on first use, so that a tool that needs only the types does not load asyncio and protobuf.
_LAZY = {
    "Member": "raft.member",
    "State": "raft.member.state",
    "SyncMember": "raft.member.sync",
    "Tls": "raft.transport.grpc_network",
    "LogReader": "raft.core.ports",
    "Rng": "raft.core.ports",
    "Tracer": "raft.core.ports",
    "ProgressState": "raft.core.progress",
    "ProgressStatus": "raft.core.status",
    "RawNode": "raft.public",
    "Status": "raft.core.status",
    "Ready": "raft.ready",
    "StateMachine": "raft.state_machine",
    "Node": "raft.public",
    "ProposalQueue": "raft.proposals",
    "ProposalSource": "raft.proposals",
    "Runtime": "raft.runtime",
    "SmallStateMachine": "raft.state_machine",
    "MemorySnapshot": "raft.snapshot",
    "MemoryWriter": "raft.snapshot",
    "ReceivedSnapshot": "raft.snapshot",
    "SnapshotFailed": "raft.snapshot",
    "SnapshotFile": "raft.snapshot",
    "SnapshotReader": "raft.snapshot",
    "SnapshotWriter": "raft.snapshot",
    "Loaded": "raft.storage.base",
    "LogStorage": "raft.storage.base",
    "Transport": "raft.transport.base",
}

__all__ = [
    "ChangeRefused",
    "Compacted",
    "Config",
    "ConfigError",
    "Configuration",
    "ConfigurationChange",
    "Corrupt",
    "DeadlineExceeded",
    "Diverged",
    "Entry",
    "EntryKind",
    "HardState",
    "INDEX_MAX",
    "InUse",
    "Index",
    "Loaded",
    "Member",
    "MemorySnapshot",
    "MemoryWriter",
    "LogReader",
    "LogStorage",
    "NO_NODE",
    "Node",
    "NodeConfig",
    "NodeId",
    "LostEntries",
    "NotLeader",
    "PeerRefused",
    "ProgressState",
    "ProgressStatus",
    "ProposalDropped",
    "ProposalQueue",
    "ProposalSource",
    "RaftError",
    "RawNode",
    "ReadState",
    "ReceivedSnapshot",
    "Ready",
    "Removed",
    "Rng",
    "Role",
    "Runtime",
    "SmallStateMachine",
    "SnapshotFailed",
    "SnapshotFile",
    "SnapshotMeta",
    "SnapshotReader",
    "SnapshotWriter",
    "State",
    "StateMachine",
    "Status",
    "Stopped",
    "StorageError",
    "SyncMember",
    "Term",
    "Tls",
    "TooManyProposals",
    "Tracer",
    "Transport",
    "UnknownFormat",
]


def __getattr__(name: str) -> object:
    if name in _LAZY:
        value = getattr(import_module(_LAZY[name]), name)
        globals()[name] = value
        return value
    raise AttributeError(f"module 'raft' has no attribute {name!r}")
