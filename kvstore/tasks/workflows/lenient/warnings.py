"""Warns where this mode's guess may not be what the author means."""

from types import CodeType

from kvstore.client.logs import Logger, log_once
from kvstore.tasks.workflows.errors import Cancelled, Causes
from kvstore.tasks.workflows.journal import EFFECTS, Journal, Kind
from kvstore.tasks.workflows.lenient.replay import LenientOperation, LenientReplay
from kvstore.tasks.workflows.replay import describe

log = Logger(__name__)


def warn_of_unused(journal: Journal, replay: LenientReplay, *, is_finished: bool) -> None:
    """A step that was renamed and moved looks like a removed step and an added one, which is no reason to stop."""
    task = journal.store.id
    # During a deploy, the older code does not come to the steps that the newer code has inserted.
    if records := sorted({describe(one) for one in replay.effects.values() if is_finished or not one.is_inserted}):
        new = [one for one in journal.entries if one.is_inserted or one.number > journal.loaded]
        if added := sorted({describe(one) for one in new if one.kind in EFFECTS} - {*records}):
            text = "the replay left records unused and ran new steps; if one was renamed, it has run twice"
            log_once(log, text, task=task, records=tuple(records[:10]), new=tuple(added[:10]))
        elif is_finished:
            log.warning("the replay left records unused; the code has changed", task=task, records=records[:10])


def warn_of_new_wait(replay: LenientReplay, workflow: str) -> None:
    for record in replay.unclaimed.values():
        is_sleep = record.kind == Kind.SLEEP and (record.data or record.name != "asyncio")  # a timeout has no data
        if is_sleep and record.number > replay.position:
            log_once(log, "a run waits anew, ahead of a recorded sleep; the code has changed", workflow=workflow)


def warn_of_overtaking(operation: LenientOperation, workflow: str) -> None:
    if any(not (branch.done() or branch.cancelling()) for branch in operation.branch.left_running):
        text = "compensation begins while other branches of a failed gather go on; use a TaskGroup"
        log_once(log, text, workflow=workflow, line=operation.site.line)


def warn_of_general_handler(causes: Causes, body: CodeType | None, workflow: str) -> None:
    """Warn unless the workflow's function, or a function that has caught `Cancelled`, names that class."""
    tracebacks = [error.__traceback__ for error in causes.errors() if isinstance(error, Cancelled)]
    codes = [body, *[traceback.tb_frame.f_code for traceback in tracebacks if traceback is not None]]
    if not any(name.endswith("Cancelled") for code in codes if code for name in code.co_names + code.co_freevars):
        text = "a cancelled run completes, because a general handler has caught Cancelled; add `except Cancelled`"
        log_once(log, text, workflow=workflow)
