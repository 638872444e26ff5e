"""Sleeping, and waiting for signals, in a workflow.

A SLEEP or WAIT entry in the run's journal marks the start, and a TIMEOUT or SIGNAL entry the end.

An error is *blamed* on the entries that have caused it. Suppose that `wait_for` times out, and that fails the run.
If somebody resumes the run, it ignores the blamed WAIT and TIMEOUT entries, and so waits again.
"""

import json
from collections.abc import Coroutine
from datetime import datetime, timedelta
from typing import Any, overload

from kvstore.client.durations import Duration, InvalidOption, duration_ms, time_ms
from kvstore.client.logs import Logger, log_once, warn
from kvstore.client.task_ids import check_name
from kvstore.common import codec
from kvstore.pb.tasks_pb2 import JournalEntry, Suspension
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.engine.suspending import suspended_outcome
from kvstore.tasks.workflows.engine.timers import end_of_wait
from kvstore.tasks.workflows.journal.entries import Kind
from kvstore.tasks.workflows.run import Run, current_run
from kvstore.tasks.workflows.sync_bridge import awaited

log = Logger(__name__)


@awaited
async def sleep(duration: Duration | datetime, *, name: str = "") -> None:
    """Wait for some seconds, for a `timedelta`, or until a `datetime`. The run holds no worker in the meantime.

    name: identifies the sleep in place of its duration, so that new code may change that for new runs only.
        A sleep until a `datetime` must have a name.

    A `datetime` needs a time zone, and the sleep keeps the time that the run has first given. If an outage during the
    same attempt has made the cluster's time fall behind, the sleep does not wait for that difference too.
    """
    run = current_run()
    duration_or_time_ms = _checked_ms("duration", duration)
    if isinstance(duration, datetime):
        # A time such as "now plus an hour" differs in each replay, so only a name can identify this sleep.
        check_name("a sleep until a time", name)
    elif name:
        check_name("a sleep", name)

    operation = run.begin_operation("sleep", name, identity=[name or duration_or_time_ms])
    start_entry = await run.record(operation, Kind.SLEEP, lambda: {"wait_ms": _remaining_ms(run, duration)})
    await end_of_wait(run, operation, start_entry, reason=f"sleep {name}".rstrip())


@overload
def wait_for(name: str, *, timeout: Duration | datetime | None = None) -> Coroutine[Any, Any, Any]: ...
@overload
def wait_for[T](name: str, kind: type[T], *, timeout: Duration | datetime | None = None) -> Coroutine[Any, Any, T]: ...
@awaited
async def wait_for(name: str, kind: Any = Any, *, timeout: Duration | datetime | None = None) -> Any:
    """Return the value of the next signal with this name, which may have arrived earlier. Each is received once.

    kind: the type of the value, such as a dataclass. The default is JSON data.
    timeout: raise `TimeoutError` if no signal arrives in this time. A later signal is kept for the next `wait_for`.

    The value is converted like a task's argument, and a signal without a value gives None. If no worker can convert it,
    this raises `ValueError`. Catch that and wait again, or a sender's mistake fails the run. If each worker would drop
    a field or take text for a number, the run goes astray, without compensation. Resume it with a `kind` that fits.

    `kvctl task show`, the web UI and `info().unread_signals` count the signals that a finished run has not received.
    """
    run = current_run()
    check_name("a signal", name)
    if isinstance(kind, int | float | timedelta):
        raise InvalidOption(f"the second argument of wait_for is a type; did you mean timeout={kind!r}?")
    if timeout is not None:
        _checked_ms("timeout", timeout)

    def fields() -> dict[str, Any]:
        return {"wait_ms": None if timeout is None else _remaining_ms(run, timeout)}

    operation = run.begin_operation("wait", name, identity=[name])
    # A signal that has already arrived is returned in place of a WAIT entry, so competing waits get signals in order.
    first_entry = await run.record(operation, Kind.WAIT, fields, signal=name)
    must_wait = first_entry.kind == Kind.WAIT
    if must_wait:
        outcome = await end_of_wait(run, operation, first_entry, reason=f"signal {name}", signal=name)
    else:
        outcome = first_entry

    if outcome.kind == Kind.TIMEOUT:
        error = TimeoutError(f"the signal {name} has not arrived in time")
        run.causes.blame(error, entry_numbers=[first_entry.number, outcome.number])
        raise error
    return _signal_value(run, outcome, name, value_type=kind)


def _signal_value(run: Run, entry: JournalEntry, name: str, value_type: Any) -> Any:
    warning_if_any = codec.key_warning(f"the signal {name}", entry.data, value_type)
    warn(warning_if_any)
    try:
        data = json.loads(entry.data or b"null")
        value = codec.decode_untagged(data, value_type)
    except Exception as error:  # a constructor or a validator may raise anything
        decode_error = ValueError(f"the signal {name} has an unfit value: {error}")
        run.journal.unfit_signals += 1
        if outcome := _offer_to_other_workers(run, str(decode_error)):
            raise run.stop(outcome) from None
        run.causes.blame(decode_error, entry_numbers=[entry.number])
        raise decode_error from error

    if loss := codec.loss_of(data, value, value_type):
        # Older releases have accepted such a value. Their runs must replay as they ran, and may have begun a step that
        # has left no record, so a handler could undo work that is good.
        if not run.has_come_further:
            problem = f"the signal {name} has an unfit value: it {loss}; resume the run with a type that fits"
            raise run.stop(Failure(problem, is_final=True, is_astray=True))
        log_once(log, "a run goes on with a signal that does not fit its type", signal=name, problem=loss)
    return value


def _offer_to_other_workers(run: Run, reason: str) -> Failure | None:
    """Return the outcome that lets the other workers try an unfit signal, or None if the run gets the error."""
    journal = run.journal
    # The known ones have been offered to all workers, which need not be repeated in each replay.
    new_signals = journal.unfit_signals - journal.known_unfit_signals
    if new_signals <= 0 or not journal.has_other_workers:
        return None
    # Another worker would repeat a running step, and the step's end may depend on what the run does next.
    if any(request.is_running_step for request in run.deliveries.requests):
        return None
    if new_signals > 1:  # the refusals so far concern an earlier signal, and a suspension clears them
        due_at_once = Suspension(seen=0, unfit_signals=journal.unfit_signals - 1)
        return suspended_outcome(due_at_once)
    return Failure.refusal(reason) if journal.has_untried_workers else None


def _checked_ms(option: str, value: Duration | datetime) -> int:
    """Validate a duration or a time, and return it in milliseconds."""
    if isinstance(value, datetime):
        return time_ms(option, value)
    return duration_ms(option, value)


def _remaining_ms(run: Run, value: Duration | datetime) -> int:
    """Return how long to wait from now, by the cluster's clock."""
    if isinstance(value, datetime):
        # the offset is that clock's lead over Unix time
        now_unix_ms = run.journal.clock.now_ms() - run.journal.offset_ms
        return max(time_ms("time", value) - now_unix_ms, 0)
    return max(duration_ms("duration", value), 0)
