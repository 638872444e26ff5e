"""Detects a workflow that never blocks, because it spins in a loop such as `while not done: await asyncio.sleep(0)`.

A workflow normally gets its next journal entry only when all its asyncio tasks are blocked. One that spins would never
get an entry, so the scheduler stops waiting for it to block.
"""

from typing import Final, final

BUSY_ROUNDS: Final = 30  # a workflow spins if its event loop is still busy after this many rounds in a row
SPIN_SECONDS: Final = 0.005  # the pause between the rounds of a spinning workflow


@final
class SpinDetector:
    def __init__(self) -> None:
        self._busy_rounds = 0
        self._has_spun = False  # stays true for the rest of the run

    def note_round(self, *, is_busy: bool) -> None:
        """Note whether the event loop still has callbacks to run after a round."""
        self._busy_rounds = self._busy_rounds + 1 if is_busy else 0
        if self._busy_rounds >= BUSY_ROUNDS:
            self._has_spun = True

    @property
    def may_block_soon(self) -> bool:
        """Whether the workflow is busy, but is worth waiting for."""
        return self._busy_rounds > 0 and not self._has_spun
