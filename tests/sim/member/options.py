"""Options: the settings of a run. The defaults are a healthy cluster, and `draw` varies them by a seed.

Times are in nanoseconds of virtual time unless their names say otherwise.
"""

from dataclasses import dataclass, field, replace
from typing import Final

from raft.testing.loop import MILLISECOND
from tests.sim.raft.options import MESSAGE_FAULTS
from tests.sim.raft.rng import SimRng

# What holds throughout a run, each with the share of the seeds that have it
CONDITIONS: Final = {
    "gentle": 0.15,  # nothing happens that may cost a program its lease
    "users": 0.3,
    "pruning": 0.3,  # no compacted history is kept
    "slow_link": 0.2,  # the programs' connections carry little
    "small_limits": 0.25,  # segments, caches and the sizes in knobs.py are so small that a run reaches them
    "short_timeouts": 0.3,
    "slow_machines": 0.25,  # fsyncs, threads and the network take long
    "drift": 0.12,  # monotonic clocks run at wrong rates
    "skew": 0.1,  # all members' wall clocks are minutes off
    "wrong_clock": 0.12,  # one member's wall clock is hours to years off
    "reorder": 0.4,  # this and the next ones affect the messages between members
    **dict.fromkeys(MESSAGE_FAULTS, 0.25),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    seed: int = 1
    kinds: frozenset[str] = frozenset()  # the conditions, and the kinds of faults
    members: int = 3
    settings: dict[str, object] = field(default_factory=dict)  # further fields of each member's ServerConfig
    heartbeat_ms: int = 100
    election_ms: int = 1000
    starts_at_level_0: bool = False  # as a cluster of release 0.1 does, so that the members raise the level

    piece_bytes: int = 65536  # the size of the pieces in which a snapshot is sent
    segment_bytes: int = 65536
    cache_bytes: int = 1 << 20
    large_bytes: int = 4096  # values of at least this size take the store's path for large values
    slice_steps: int = 1000  # the steps of work that the store does before it yields to the event loop

    sync_delay: int = MILLISECOND  # the mean time of an fsync
    thread_delay: int = MILLISECOND  # the mean time of other work in a thread
    client_delay: int = MILLISECOND
    client_grain: int = 1  # bytes arrive only at multiples of this interval, so some requests arrive together
    network_delay: int = 500  # the mean between members, in microseconds
    fifo: bool = True
    encoded: bool = False
    message_faults: dict[str, float] = field(default_factory=dict)  # probabilities per message
    clock_error: float = 0.0
    wrong_clock: int = 0  # the number of the member whose wall clock is wrong

    def stream(self, concern: str) -> SimRng:
        return SimRng(self.seed, f"member {concern}")

    @property
    def is_time_steady(self) -> bool:
        """Whether cluster time never jumps."""
        return self.kinds.isdisjoint({"skew", "wrong_clock", "time_jump"})

    @property
    def election_timeout(self) -> int:
        return 2 * self.election_ms * MILLISECOND


def draw(seed: int, kinds: frozenset[str] = frozenset()) -> Options:
    """Draw the settings. Each condition has random numbers of its own, so that turning it off changes no other."""
    rng = SimRng(seed, "member options")
    rates = {kind: rng.log_uniform(*bounds) for kind, bounds in MESSAGE_FAULTS.items()}
    options = Options(
        seed=seed,
        kinds=kinds,
        members=rng.choice([1, 1, 3, 3, 3, 3, 3, 3, 3, 5]),
        settings={
            "pre_vote": rng.chance(0.85),
            "sync": rng.choice(["inline", "thread"]),
            "snapshot_count": rng.choice([5, 20, 100, 10_000]),
            "snapshot_catchup_entries": rng.choice([0, 5, 50, 5000]),
            "snapshot_catchup_bytes": rng.choice([0, 2000, 64 << 20]),
            "watch_progress_notify_interval": rng.choice([0.5, 2.0, 600.0]),
            "vote_after": rng.choice([0.0, 0.5, 2.0]),
            "replace_after": rng.choice([0.0, 0.1]),
            "learner_forwards": rng.chance(0.5),
            # A comparison that finds a difference logs an error, which fails the run.
            "corrupt_check_time": SimRng(seed, "comparisons").choice([0.3, 1.0, 3.0, 86400.0]),
            "corrupt_check_time_given": True,
            "quota_backend_bytes": 1 << 20 if "full_store" in kinds else 0,
        },
        starts_at_level_0=rng.chance(0.3),
        client_delay=int(rng.log_uniform(100, 5_000) * 1000),
        client_grain=rng.choice([1, MILLISECOND, 5 * MILLISECOND, 20 * MILLISECOND]),
        network_delay=int(rng.log_uniform(200, 3000)),
        fifo="reorder" not in kinds,
        encoded=rng.chance(0.1),
        message_faults={kind: rate for kind, rate in rates.items() if kind in kinds},
    )
    for vary in (_small_limits, _short_timeouts, _slow_machines, _drift, _wrong_clock):
        if vary.__name__[1:] in kinds:
            options = vary(options, options.stream(vary.__name__))
    return options


def _small_limits(options: Options, rng: SimRng) -> Options:
    return replace(
        options,
        piece_bytes=rng.choice([512, 4096, 65536]),
        segment_bytes=rng.choice([512, 4096]),
        cache_bytes=rng.choice([1024, 65536]),
        large_bytes=rng.choice([1, 60]),
        slice_steps=rng.choice([1, 2, 8]),
    )


def _short_timeouts(options: Options, rng: SimRng) -> Options:
    heartbeat_ms = rng.choice([20, 50, 50, 100])
    return replace(options, heartbeat_ms=heartbeat_ms, election_ms=min(500, heartbeat_ms * rng.choice([5, 10])))


def _slow_machines(options: Options, rng: SimRng) -> Options:
    return replace(
        options,
        sync_delay=int(rng.log_uniform(1, 10) * MILLISECOND),
        thread_delay=int(rng.log_uniform(1, 100) * MILLISECOND),
        network_delay=int(rng.log_uniform(3000, options.election_ms * 1000 / 30)),
    )


def _drift(options: Options, rng: SimRng) -> Options:
    return replace(options, clock_error=rng.choice([0.01, 0.1, 0.3]))


def _wrong_clock(options: Options, rng: SimRng) -> Options:
    """It takes three voters to outvote a wrong clock."""
    return replace(options, members=max(options.members, 3), wrong_clock=rng.between(1, 3))
