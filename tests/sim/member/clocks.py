"""Simulated wall clocks, and the check of cluster time against true time.

If one clock is wrong by hours to years and the rest are correct, the timestamps of log entries must stay near the
true time.
"""

from typing import Final

from kvstore.store.state.command import decode_batch
from raft.testing.loop import SECOND
from raft.types import Entry, EntryKind
from tests.sim.raft.rng import SimRng

# The true time at the start of a run: six seconds before a new generation of idempotency keys begins.
WALL: Final = 1_700_000_094 * SECOND
# The allowed error of cluster time: more than monotonic clocks drift in a run, but less than any `wrong_offset`.
TOLERANCE: Final = 600 * SECOND


def wrong_offset(rng: SimRng) -> int:
    return rng.choice([-1, 1]) * int(rng.log_uniform(3600, 1000 * 86_400)) * SECOND


def check_times(log: dict[int, Entry], applied_at: dict[int, int], jumped: int) -> list[str]:
    """Check the timestamps of the entries.

    No timestamp may be ahead of true time. Once a timestamp was correct, no later one may be behind. The first entries
    may be behind, because two initial members whose clocks differ cannot tell which is right, and use the earlier time.
    """
    tolerance = TOLERANCE + jumped  # an entry may be stamped before a jump of time, and applied after it
    time = 0
    was_right = False
    for index in sorted(log):
        if log[index].kind == EntryKind.COMMAND:
            time = max(time, decode_batch(log[index].data).time)
            error = time - WALL - applied_at[index]
            if error > TOLERANCE or (was_right and error < -tolerance):
                return [f"the time of entry {index} is {error // SECOND:+} s from the true time"]
            was_right = error >= -tolerance
    return [] if was_right else ["the cluster's time never became right"]
