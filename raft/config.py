"""Settings of one member: Config for the core, NodeConfig for the driver around it."""

from dataclasses import dataclass
from typing import Literal

from raft.errors import ConfigError
from raft.types import NodeId
from raft.values import convert_fields

MIB = 1024 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """Settings of the core. Times are in ticks, and the driver defines the length of a tick.

    `lease_reads` trades safety for speed: a leader serves reads without confirming its leadership with a quorum, and
    relies on clocks instead. If a member's clock runs faster than `lease_read_drift` allows, a deposed leader can
    return stale data. It requires `pre_vote` and `check_quorum`, and the same settings on every member.
    """

    node_id: NodeId
    election_ticks: int = 10  # with a value of n, a follower campaigns after n to 2n - 1 ticks without a leader
    heartbeat_ticks: int = 1
    pre_vote: bool = True  # check that an election can be won before starting a new term (thesis 9.6)
    check_quorum: bool = True  # a leader steps down if it cannot reach a quorum for an election timeout (6.2)
    lease_reads: bool = False  # serve reads without a quorum round; see raft/core/reads.py (6.4.1)
    lease_read_drift: float = 0.1  # no member's clock may run faster than 1 / (1 - drift) times the leader's
    append_bytes_max: int = 1024 * 1024  # maximum bytes of entries per AppendEntries; a larger entry is sent alone
    inflight_appends_max: int = 256  # unacknowledged appends per follower
    inflight_bytes_max: int = 32 * 1024 * 1024  # unacknowledged bytes per follower
    uncommitted_bytes_max: int = 64 * 1024 * 1024  # a leader that cannot commit refuses proposals beyond this
    # Maximum bytes of entries delivered to the state machine but not yet applied
    apply_bytes_max: int = 4 * 1024 * 1024

    def __post_init__(self) -> None:
        convert_fields(self)
        if self.node_id <= 0:
            raise ConfigError("node_id must be positive")
        if not 0 < self.heartbeat_ticks < self.election_ticks:
            raise ConfigError("heartbeat_ticks must be positive and below election_ticks")
        if not 0 <= self.lease_read_drift < 1:
            raise ConfigError("lease_read_drift must be at least 0 and below 1")
        if self.lease_reads and not (self.check_quorum and self.pre_vote):
            raise ConfigError("lease_reads needs check_quorum and pre_vote")
        for name in (
            "append_bytes_max",
            "inflight_appends_max",
            "inflight_bytes_max",
            "uncommitted_bytes_max",
            "apply_bytes_max",
        ):
            if getattr(self, name) < 1:
                raise ConfigError(f"{name} must be positive")


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """Settings of the driver."""

    core: Config
    tick_seconds: float = 0.1
    initial_election_tick_advance: bool = True  # shorten a starting node's first election timeout to one heartbeat
    # Where fsync runs. "inline" (on the event loop) is faster as long as an fsync takes less than half a millisecond.
    # "thread" keeps the loop free.
    sync: Literal["inline", "thread"] = "inline"
    inline_bytes_max: int | None = None  # a save whose entries exceed this size always runs in the thread
    # Thrifty replication (raft/thrifty_replication.py): members outside the fastest majority get their entries in
    # batches, delayed by this long or by half the round trip. Followers may also batch entries for this long before
    # they apply them (raft/apply.py). 0 disables both.
    thrift_seconds: float = 0.0
    # Maximum bytes of proposals that the driver handles in one iteration. A larger proposal is handled alone.
    proposal_bytes_max: int = 512 * 1024
    inbox_bytes_max: int = 64 * MIB  # maximum bytes of unhandled messages; more are dropped, and the sender retries
    # A compaction keeps the newest entries, up to the tighter of these two limits. A member that lags slightly can then
    # get entries, which are cheaper to send than a snapshot.
    catch_up_bytes: int = 64 * MIB
    catch_up_entries: int = 10_000
    snapshot_pin_bytes: int = 1024 * MIB  # maximum bytes of log to keep for a member that is receiving a snapshot
    snapshot_bytes_per_second: int = 0  # the speed limit of each transfer, sent or received; 0 means 32 MiB
    snapshots_at_once: int = 1
    # Compare this node's progress with that of its peers, and hand the leadership over if it is slow or stalled
    # (raft/fitness). A slow fsync also moves to the thread, whatever `sync` says.
    check_fitness: bool = False
    hand_over_if_unfit: bool = True  # if false, `check_fitness` only reports an unfit leader
    # Other work may block the event loop. That delays applies and messages, so only its saves can make the node slow.
    shares_event_loop: bool = False

    def __post_init__(self) -> None:
        convert_fields(self)
        if self.tick_seconds <= 0:
            raise ConfigError("tick_seconds must be positive")
        if self.sync not in {"inline", "thread"}:
            raise ConfigError(f"sync must be inline or thread, not {self.sync}")
        for name in ("proposal_bytes_max", "inbox_bytes_max", "snapshots_at_once"):
            if getattr(self, name) < 1:
                raise ConfigError(f"{name} must be positive")
        for name in ("catch_up_bytes", "catch_up_entries", "snapshot_pin_bytes", "thrift_seconds"):
            if getattr(self, name) < 0:
                raise ConfigError(f"{name} must not be negative")
        if self.snapshot_bytes_per_second and self.snapshot_bytes_per_second < 64 * 1024:
            raise ConfigError("snapshot_bytes_per_second must be 0 (the default) or at least 64 KiB")
