"""The result of checking, without any effect, whether the current code can continue a workflow run."""

from typing import Literal, NamedTuple

from kvstore.tasks.attempt.outcome import Failure


class Verdict(NamedTuple):
    """What `kvstore replay` reports about a run. "astray" means that the code diverges from the run's journal."""

    word: Literal["ok", "astray", "undecided"]
    reason: str = ""

    @staticmethod
    def of(failure: Failure) -> "Verdict":
        return Verdict("astray", failure.summary)
