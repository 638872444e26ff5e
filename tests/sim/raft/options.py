"""Options: everything that a seed decides before the simulation starts (swarm testing).

Each class of faults is on or off, and its rate is drawn on a logarithmic scale. So frequent faults do not hide rare
ones, and now and then there is only one class. The settings of the cluster vary as well. Times are in microseconds of
virtual time, rates are per second of it, and probabilities are per message.
"""

from dataclasses import dataclass, replace
from typing import Final

from raft.config import Config
from raft.types import Configuration, NodeId
from tests.sim.raft.clock import MILLISECOND, SECOND
from tests.sim.raft.rng import SimRng

# Scheduled faults, each with its lowest and highest rate (per second, for the whole cluster).
FAULT_RATES: Final = {
    "crash": (0.02, 0.5),  # kill -9: everything that was written stays
    "power_cut": (0.02, 0.5),  # writes that were not synced are lost, kept or torn
    "power_cut_all": (0.01, 0.1),
    "disk_failure": (0.02, 0.2),
    "slow_disk": (0.02, 0.3),
    "pause": (0.02, 0.5),
    "partition": (0.05, 0.5),
    "one_way": (0.05, 0.5),
    "clog": (0.05, 0.5),
    "clock_rate": (0.05, 0.5),
    "compact": (0.1, 5),
    "transfer": (0.05, 1),
    "member": (0.05, 1),  # a change of members
    # The directed faults of directed.py
    "usurp": (0.02, 0.2),
    "late_answer": (0.02, 0.2),
    "late_handover": (0.02, 0.2),
    "amnesia": (0.02, 0.2),
    "lag": (0.02, 0.3),
    "late_appends": (0.02, 0.3),
    "fork": (0.02, 0.3),
}

# Faults of single messages: the lowest and the highest probability.
MESSAGE_FAULTS: Final = {"loss": (0.001, 0.3), "duplicate": (0.001, 0.3), "replay": (0.001, 0.1)}

# These can be switched off without changing the rest of the schedule.
SWITCHES: Final = (*MESSAGE_FAULTS, "reorder", "clock", "segmented", "encoded")


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    seed: int
    voters: int
    learners: int
    tick: int  # the length of a tick on a node whose clock is accurate
    election_ticks: int
    heartbeat_ticks: int
    pre_vote: bool
    check_quorum: bool
    lease_reads: bool
    lease_read_drift: float
    append_bytes_max: int
    inflight_appends_max: int
    uncommitted_bytes_max: int
    apply_bytes_max: int

    joiners: int  # how many new members may join
    zombies: bool  # removed members go on as if they did not know
    catch_up_entries: int | None  # entries to keep when compacting; None keeps all that any member needs
    pinned: bool  # a compaction keeps the log after a snapshot that is being sent
    snapshot_chunks: int
    chunk_time: int  # the time for each chunk, in addition to the network's delay
    streams_reset: bool  # peers notice at once when a process dies

    segmented: bool  # use the real log over a simulated file system, and not a log in memory
    segment_bytes: int
    cache_bytes: int
    encoded: bool  # encode and decode all messages
    sync_delay: int  # the mean time of an fsync
    apply_delay: int  # the mean time to apply a batch

    network_delay: int  # the mean delay of a message
    fifo: bool  # the messages of a link stay in order
    message_faults: dict[str, float]  # probability per message
    fault_rates: dict[str, float]  # per second
    clock_error: float  # how much faster or slower a node's clock may run

    writes: float  # per second
    reads: float
    payload: int  # bytes of a command
    safety: int  # the duration of the phase with faults
    salt: int  # changes the random message faults and delays, but not the schedule of faults and requests
    eager: bool  # handle messages during a save; raft/node.py handles them only afterwards

    def stream(self, concern: str) -> SimRng:
        """Return the random numbers for one purpose, which depend on `salt`."""
        return SimRng(self.seed, f"{concern} {self.salt}")

    @property
    def nodes(self) -> list[NodeId]:
        return list(range(1, self.voters + self.learners + 1))

    @property
    def configuration(self) -> Configuration:
        nodes = self.nodes
        return Configuration(tuple(nodes[: self.voters]), tuple(nodes[self.voters :]))

    def config(self, node_id: NodeId) -> Config:
        return Config(
            node_id=node_id,
            election_ticks=self.election_ticks,
            heartbeat_ticks=self.heartbeat_ticks,
            pre_vote=self.pre_vote,
            check_quorum=self.check_quorum,
            lease_reads=self.lease_reads,
            lease_read_drift=self.lease_read_drift,
            append_bytes_max=self.append_bytes_max,
            inflight_appends_max=self.inflight_appends_max,
            uncommitted_bytes_max=self.uncommitted_bytes_max,
            apply_bytes_max=self.apply_bytes_max,
        )

    @property
    def election_timeout(self) -> int:
        """The maximum election timeout on a node with an accurate clock."""
        return 2 * self.election_ticks * self.tick

    @property
    def round_trip(self) -> int:
        """The approximate time to send a message, fsync it and receive the response."""
        return 2 * self.network_delay + self.sync_delay

    def without(self, name: str) -> Options:
        """Return a copy with the switch `name` (one of SWITCHES) turned off. Used to shrink a failing run."""
        assert name in SWITCHES, f"no such switch: {name}"
        if name == "reorder":
            return replace(self, fifo=True)
        if name == "clock":
            return replace(self, clock_error=0.0)
        if name == "segmented":
            return replace(self, segmented=False)
        if name == "encoded":
            return replace(self, encoded=False)
        return replace(self, message_faults={key: p for key, p in self.message_faults.items() if key != name})


def draw(seed: int, seconds: float = 40) -> Options:
    """Return the options of a seed. `seconds` is the duration of the phase with faults."""
    rng = SimRng(seed, "options")
    election_ticks = rng.choice([3, 5, 10, 10])
    tick = rng.choice([30, 60, 100]) * MILLISECOND
    tiny = rng.chance(0.3)  # use limits so small that they are always reached
    payload = rng.choice([16, 64, 200])
    lease_reads = rng.chance(0.25)
    drift = rng.choice([0.1, 0.2, 0.3])
    clock_error = rng.choice([0.0, 0.01, 0.1, 0.3])
    if lease_reads:
        # The fastest clock may run 1 / (1 - drift) times as fast as the slowest (raft/core/reads.py).
        clock_error = min(clock_error, drift / (2 - drift))
    return Options(
        seed=seed,
        voters=rng.choice([1, 3, 3, 3, 5, 5]),
        learners=rng.choice([0, 0, 0, 1, 2]),
        tick=tick,
        election_ticks=election_ticks,
        heartbeat_ticks=rng.between(1, 2) if election_ticks > 3 else 1,
        pre_vote=rng.chance(0.75) or lease_reads,
        check_quorum=rng.chance(0.75) or lease_reads,
        lease_reads=lease_reads,
        lease_read_drift=drift,
        append_bytes_max=payload * rng.between(1, 4) if tiny else 64 * 1024,
        inflight_appends_max=rng.between(1, 4) if tiny else 256,
        uncommitted_bytes_max=payload * rng.between(5, 50) if tiny or rng.chance(0.1) else 2**20,
        apply_bytes_max=payload * rng.between(1, 8) if tiny else 2**20,
        joiners=rng.choice([1, 2, 4]),
        zombies=rng.chance(0.3),
        catch_up_entries=rng.choice([None, 0, 0, 5, 50]),
        pinned=rng.chance(0.5),
        snapshot_chunks=rng.choice([1, 3, 10]),
        chunk_time=int(rng.log_uniform(100, 10 * MILLISECOND)),
        streams_reset=rng.chance(0.5),
        segmented=rng.chance(0.3),
        segment_bytes=rng.choice([2048, 8192, 32768]),
        cache_bytes=rng.choice([1024, 65536]),
        encoded=rng.chance(0.05),
        sync_delay=int(rng.log_uniform(100, 30 * MILLISECOND)),
        apply_delay=int(rng.log_uniform(50, 20 * MILLISECOND)),
        network_delay=int(rng.log_uniform(200, tick * election_ticks / 20)),
        fifo=rng.chance(0.5),
        message_faults=_swarm(rng, MESSAGE_FAULTS),
        fault_rates=_swarm(rng, FAULT_RATES),
        clock_error=clock_error,
        writes=rng.log_uniform(15, 80),
        reads=rng.log_uniform(2, 20),
        payload=payload,
        safety=int(seconds * SECOND),
        salt=0,
        eager=rng.chance(0.5),
    )


def _swarm(rng: SimRng, rates: dict[str, tuple[float, float]]) -> dict[str, float]:
    found = {}
    for name, (low, high) in rates.items():
        rate = rng.log_uniform(low, high)
        if rng.chance(0.5):
            found[name] = rate
    return found
