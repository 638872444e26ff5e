"""What `kvstore replay` does for a workflow with `strict=True`.

A replay is verified against *fingerprints*, the hashes of the run's state in its journal. A run that began without
`strict=True`, or that was resumed after a failure, may lack them. Its past is then *unverified*.
"""

from kvstore.tasks.workflows.errors import UNDECIDED, RunStopped
from kvstore.tasks.workflows.strict.run import StrictRun
from kvstore.tasks.workflows.strict.scheduler import StrictScheduler
from kvstore.tasks.workflows.verdict import Verdict


async def check_strict(run: StrictRun) -> Verdict:
    """Replay a run whose writes go nowhere, and return whether the current code can continue it.

    The verdict is "astray" if the replay differs from the journal, and "ok" if it provably repeats the run's past.
    It is "undecided" if the replay cannot reach the end of that past, or if the journal holds too little to tell.
    """
    try:
        await StrictScheduler(run).deliver_all()
    except RunStopped as stopped:
        was_stopped_by_io = stopped.failure is UNDECIDED
        if not was_stopped_by_io:
            return Verdict.of(stopped.failure)
        # The I/O does not matter if the whole past was verified before it.
        if run.replay.is_in_past or run.replay.has_unverified_past:
            return Verdict("undecided", "the function does I/O outside a step")
    finally:
        await run.close()
    return _verdict_without_difference(run)


def _verdict_without_difference(run: StrictRun) -> Verdict:
    """Judge a replay that has shown no difference. Where fingerprints are missing, one may have gone unnoticed."""
    replay = run.replay
    if not replay.has_unverified_past or run.unverified_past.is_provably_repeated(replay.last_unverified_number):
        return Verdict("ok")
    reason = "it would go on, but its past has no fingerprint; that is safe if no call has changed"
    return Verdict("undecided", reason)
