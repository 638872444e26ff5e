"""Options: everything that a seed decides before the simulation starts (swarm testing).

Times are in nanoseconds of virtual time unless their names say otherwise, except for `network_delay`, which is in
microseconds. Rates are per second and for the whole cluster, probabilities per message.
"""

from dataclasses import dataclass, replace
from typing import Final

from raft.testing.loop import MILLISECOND, SECOND
from raft.testing.sim.options import MESSAGE_FAULTS
from raft.testing.sim.rng import SimRng

# The scheduled faults, each with its lowest and highest rate per second.
FAULT_RATES: Final = {
    "crash": (0.03, 0.4),  # kill -9: files keep what was written, and rows that were not flushed are lost
    "power_cut": (0.03, 0.4),  # writes that were not synced are lost, kept or torn
    "power_cut_all": (0.02, 0.1),
    "stop": (0.03, 0.2),  # SIGTERM
    "disk_failure": (0.02, 0.15),  # an fsync fails, and the member must exit
    "slow_disk": (0.03, 0.4),
    "pause": (0.05, 0.5),
    "partition": (0.05, 0.4),
    "one_way": (0.05, 0.4),
    "clog": (0.05, 0.4),
    "clock_rate": (0.05, 0.5),
    "wall_jump": (0.05, 0.5),
    "transfer": (0.05, 0.5),
}
DIRECTED_RATES: Final = {  # the scripted faults of directed.py
    "old_revoke": (0.1, 0.4),
    "late_forward": (0.05, 0.2),
}
SWITCHES: Final = (*FAULT_RATES, *DIRECTED_RATES, *MESSAGE_FAULTS, "reorder", "client_loss", "clock")


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    seed: int
    members: int
    heartbeat_ms: int
    election_ms: int
    pre_vote: bool
    sync: str
    snapshot_count: int
    catchup_entries: int
    catchup_bytes: int
    piece_bytes: int  # the size of the pieces in which a snapshot is sent
    segment_bytes: int
    cache_bytes: int
    progress_seconds: float

    sync_delay: int  # the mean time of an fsync
    thread_delay: int  # the mean time of other work in a thread
    slice_steps: int  # the steps of work that the store does before it yields to the event loop

    network_delay: int  # the mean, in microseconds
    fifo: bool
    encoded: bool
    message_faults: dict[str, float]
    client_delay: int
    client_loss: float
    client_grain: int  # requests arrive only at multiples of this interval, so some arrive together
    fault_rates: dict[str, float]
    clock_error: float
    wrong_clock: int  # the number of the only member with a wrong wall clock; 0: all clocks are slightly wrong

    clients: int
    think: int  # a client's mean pause between requests
    watchers: int
    small_watches: bool  # the watch hub's limits are so small that they are always reached
    large_bytes: int  # values of at least this size take the store's path for large values
    compactions: float  # per second; 0: none
    leases: bool
    ttls: bool  # some clients use TTLs and increments
    tasks: bool
    bounded: bool  # some reads have bounded staleness
    retries: bool  # some clients repeat their writes, with an idempotency key
    changes: float  # membership changes per second; 0: none
    vote_after: float  # seconds after which a learner asks the autopilot for promotion; 0: never
    replace_after: float  # seconds after which a learner replaces an unreachable voter; 0: never
    voters: int  # the number of voters that the operator requests; 0: not set
    administered: bool  # users and roles are changed
    safety: int  # the duration of the fault phase

    # The features below are off in normal runs. Turning them on would change what each seed does, and the mutants and
    # tests rely on particular seeds.
    all_features: bool = False  # also enables --join, history retention and Kubernetes' txns
    topics: bool = False  # the workers consume a pattern of topics instead of all keys
    big_deletes: bool = False  # any delete of two or more keys takes the path for big deletes

    def stream(self, concern: str) -> SimRng:
        return SimRng(self.seed, f"member {concern}")

    @property
    def is_time_steady(self) -> bool:
        """Whether all wall clocks are correct. In other runs, cluster time may jump by minutes at a restart."""
        return (self.ttls or self.retries) and not self.wrong_clock and "wall_jump" not in self.fault_rates

    @property
    def election_timeout(self) -> int:
        return 2 * self.election_ms * MILLISECOND

    def without(self, name: str) -> "Options":
        """Return these options with one of SWITCHES turned off, to shrink a failure."""
        assert name in SWITCHES, f"no such switch: {name}"
        if name == "reorder":
            return replace(self, fifo=True)
        if name == "client_loss":
            return replace(self, client_loss=0.0)
        if name == "clock":
            return replace(self, clock_error=0.0)
        return replace(
            self,
            fault_rates={key: rate for key, rate in self.fault_rates.items() if key != name},
            message_faults={key: p for key, p in self.message_faults.items() if key != name},
        )


def draw(seed: int, seconds: float) -> Options:
    """Draw the options for a seed. `seconds` is the duration of the fault phase."""
    rng = SimRng(seed, "member options")
    heartbeat_ms = rng.choice([20, 50, 100])
    election_ms = heartbeat_ms * rng.choice([5, 10, 10])
    members = rng.choice([1, 3, 3, 3, 3, 5])
    return Options(
        seed=seed,
        members=members,
        heartbeat_ms=heartbeat_ms,
        election_ms=election_ms,
        pre_vote=rng.chance(0.85),
        sync=rng.choice(["inline", "thread"]),
        snapshot_count=rng.choice([5, 20, 100, 10_000]),
        catchup_entries=rng.choice([0, 5, 50, 5000]),
        catchup_bytes=rng.choice([0, 2000, 64 << 20]),
        piece_bytes=rng.choice([512, 4096, 65536]),
        segment_bytes=rng.choice([512, 4096, 65536]),
        cache_bytes=rng.choice([1024, 65536]),
        progress_seconds=rng.choice([0.5, 2.0, 600.0]),
        sync_delay=int(rng.log_uniform(100, 10_000) * 1000),
        thread_delay=int(rng.log_uniform(100, 100_000) * 1000),
        slice_steps=rng.choice([1, 2, 8, 1000]),
        network_delay=int(rng.log_uniform(200, election_ms * 1000 / 30)),
        fifo=rng.chance(0.5),
        encoded=rng.chance(0.1),
        message_faults=_swarm(rng, MESSAGE_FAULTS),
        client_delay=int(rng.log_uniform(100, 5_000) * 1000),
        client_loss=rng.choice([0.0, 0.0, 0.01, 0.05]),
        client_grain=rng.choice([1, MILLISECOND, 5 * MILLISECOND]),
        fault_rates=_swarm(rng, FAULT_RATES) | _swarm(SimRng(seed, "member directed"), DIRECTED_RATES),
        clock_error=rng.choice([0.0, 0.01, 0.1, 0.3]),
        wrong_clock=SimRng(seed, "member wrong clock").choice([0, 1, 2, 3]) if members > 1 else 0,
        clients=rng.between(6, 12),
        think=int(rng.log_uniform(8, 40) * MILLISECOND),
        watchers=rng.between(1, 4),
        small_watches=rng.chance(0.5),
        large_bytes=SimRng(seed, "member large").choice([1, 60, 4096]),
        compactions=rng.choice([0.0, 0.2, 1.0, 3.0]),
        leases=rng.chance(0.6),
        ttls=SimRng(seed, "member ttls").chance(0.3),
        tasks=SimRng(seed, "member tasks").chance(0.4),
        bounded=SimRng(seed, "member bounded").chance(0.4),
        retries=SimRng(seed, "member retries").chance(0.5),
        vote_after=SimRng(seed, "member votes").choice([0.0, 0.5, 2.0]),
        replace_after=SimRng(seed, "member replacements").choice([0.0, 0.1]),
        changes=rng.choice([0.0, 0.0, 0.3]),
        voters=SimRng(seed, "member voters").choice([0, 0, 1, members // 2 + 1]),
        administered=SimRng(seed, "member administered").chance(0.4),
        safety=int(seconds * SECOND),
    )


def with_all_features(options: Options) -> Options:
    """Enable every feature. The seed still decides the faults, the settings, and which of two alternatives is used."""
    rng = options.stream("all features")
    return replace(
        options,
        **dict.fromkeys(("all_features", "leases", "ttls", "tasks", "bounded", "retries", "administered"), True),
        compactions=options.compactions or 1.0,
        changes=0.3,
        vote_after=options.vote_after or 1.0,
        replace_after=0.1,
        topics=rng.chance(0.7),
        big_deletes=rng.chance(0.5),
    )


def _swarm(rng: SimRng, rates: dict[str, tuple[float, float]]) -> dict[str, float]:
    found = {}
    for name, (low, high) in rates.items():
        rate = rng.log_uniform(low, high)
        if rng.chance(0.4):
            found[name] = rate
    return found
