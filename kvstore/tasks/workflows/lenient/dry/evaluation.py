"""Dry runs, which replay a workflow's journal without any effect, to see whether changed code still fits it.

An *operation* is a call of a step, a child, a sleep or a wait, and its *identity* is a digest of its kind, name and
arguments. In a replay, it *claims* its *record*: the first entry that an earlier attempt wrote for it.

An operation without a record gets an entry that exists only in memory. The result of such a step is unknown, so the dry
run ends undecided when the function uses it. A second dry run then guesses that the step is a recorded one under a new
name or with new arguments. If the rest of the journal fits that guess, the step would repeat an effect.

For example, the journal has `charge(7)` and `ship("receipt-1")`, and new code calls `ship(bill(7))`. The first dry run
cannot know what `bill` returns. The second gives it the result of `charge`. The function then claims the record of
`ship`, and never calls `charge`. So `bill` is taken for `charge` under a new name, and must not run.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple, Protocol

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.journal.journal import Journal
from kvstore.tasks.workflows.lenient.dry.guesses import Guesses
from kvstore.tasks.workflows.lenient.replay import LenientReplay


class Finding(NamedTuple):
    """The result of a dry run."""

    failure: Failure | None  # why a real attempt would stop
    # False if the dry run is undecided. `failure` then covers only the part of the journal that it has replayed.
    is_complete: bool
    added: set[str]  # the identities of the new steps and children that may replace a record, like `bill`
    unused: Sequence[JournalEntry] = ()  # the unclaimed records of steps and children


class DryRun(Protocol):
    journal: Journal
    replay: LenientReplay

    async def play(self) -> Finding: ...


async def evaluate_code(start: Callable[[], Awaitable[DryRun]]) -> Finding:
    """Do a dry run, and a second one with guesses if that is undecided. `start` returns a new run on a `DryStore`."""
    run = await start()
    finding = await run.play()
    if not _needs_guesses(finding, run.replay):
        return finding
    return await _refine_by_guessing(await start(), finding)


async def _refine_by_guessing(run: DryRun, finding: Finding) -> Finding:
    """Play a second dry run with guesses, and clear, replace or keep the failure of the undecided first one."""
    # A guess gives a step the result of another one, which must not lead to real I/O.
    run.journal.store.allows_io = False
    guesses = Guesses(run.replay)
    run.replay.guess_key = guesses.guess_key  # the replay asks this hook for the record of each call
    await run.play()  # its own finding rests on the guesses, so only their fate matters

    if guesses.is_refuted:  # the function still makes the recorded call, so the new step does not replace it
        return finding._replace(failure=None)
    failure_if_guess_is_right = guesses.first_failure
    if failure_if_guess_is_right is not None and run.replay.is_past_all_records:  # the rest of the journal fits
        return finding._replace(failure=failure_if_guess_is_right)
    return finding  # the guesses are neither refuted nor confirmed


def _needs_guesses(finding: Finding, replay: LenientReplay) -> bool:
    """Whether a dry run has stopped early after new steps, and a guess about them could change its finding."""
    if finding.is_complete or not finding.added:
        return False
    # Two failures hold whatever the new steps are: the code cancels a call that had ended, such as a timeout that
    # had fired, or it lacks a `patched()` path that the run has taken.
    changes_winner_of_race = replay.races.suspected_reversal is not None
    is_left_to_newer_worker = finding.failure is not None and finding.failure.is_released
    return not changes_winner_of_race and not is_left_to_newer_worker
