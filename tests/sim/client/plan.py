"""The settings that a seed determines, and the function that runs one seed."""

from dataclasses import replace
from typing import Final

from raft.testing.loop import MILLISECOND
from tests.sim.client.phases import ClientPhases
from tests.sim.member import plan
from tests.sim.member.nemesis import draw_faults
from tests.sim.member.options import DIRECTED_RATES, Options, draw

SECONDS: Final = 20.0  # the duration of the fault phase, in virtual time
# Each of these lasts long enough for a client to try another member.
_SICKNESSES: Final = ("late_messages", "hung_fsync", "hung_apply", "late_connections", "reset_connections")
_NEVER: Final = ("clock_rate", "wall_jump", *DIRECTED_RATES)


def draw_options(seed: int, seconds: float) -> Options:
    """Return the member level's options, with the default timeouts and with the correct clocks that locks assume."""
    options = draw(seed, seconds)
    rng = options.stream("sicknesses")
    # The member level's faults are rarer here, since a late copy does harm only while the other members work.
    rates = {kind: rate / 3 for kind, rate in options.fault_rates.items() if kind not in _NEVER}
    rates |= {kind: rng.log_uniform(0.05, 0.3) for kind in _SICKNESSES if rng.chance(0.6)}
    return replace(
        options,
        members=max(options.members, 3),
        fault_rates=rates,
        heartbeat_ms=100,
        election_ms=1000,
        clock_error=0.0,
        wrong_clock=0,
        ttls=True,  # selects correct wall clocks; see `Options.is_time_steady`
        voters=0,
        network_delay=min(options.network_delay, 5000),
        thread_delay=min(options.thread_delay, 10 * MILLISECOND),
        # These save CPU time. The member level varies them.
        encoded=False,
        snapshot_count=max(options.snapshot_count, 100),
        slice_steps=1000,
        segment_bytes=65536,
        cache_bytes=1 << 20,
        piece_bytes=65536,
    )


def run(seed: int, trace: list[str] | None = None, seconds: float = SECONDS) -> plan.Outcome:
    options = draw_options(seed, seconds)
    return plan.run(plan.Plan(options, draw_faults(options)), trace, ClientPhases)
