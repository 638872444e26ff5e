"""Handle, which tracks a submitted task."""

import asyncio
import json
from collections.abc import Callable
from math import inf
from typing import Any, Final, Literal, cast, final

from kvstore.client import txn
from kvstore.client.durations import Duration, duration_ms
from kvstore.client.errors import ClientError, NotFound
from kvstore.client.logs import Logger, warn
from kvstore.client.task_states import FINISHED
from kvstore.client.tasks import Deleted, JournalEntry, TaskInfo
from kvstore.common import codec
from kvstore.tasks.connections import AppInterface, is_outage
from kvstore.tasks.errors import TaskCancelled, TaskFailed

log = Logger(__name__)

POLL_SECONDS: Final = 30.0  # the timeout of each request for a result
RETRY_SECONDS: Final = 0.5


@final
class Handle[R]:
    """A reference to a submitted task. A handle that an `App` returned works on any event loop."""

    def __init__(self, app: AppInterface, id_: str, decode: Callable[[bytes], Any] | None = None) -> None:
        self._app = app
        self._decode = decode
        # The `exact` option of the client's calls. `App.submit` sets it to True, since its id comes from the cluster.
        # None is for an id from the program, which the cluster may also look for in the user's other queues.
        self._is_exact: Literal[True] | None = None
        self.id = id_
        self.duplicate = False  # True if nothing was submitted because the id or unique key was already taken

    async def result(self, timeout: Duration | None = None) -> R:
        """Wait up to `timeout` seconds for the task to finish, and return its result. It keeps waiting in an outage.

        Raises `TaskFailed`, `TaskCancelled` or `TimeoutError`, which does not affect the task. Raises `NotFound` if the
        task finished longer ago than its `keep`. With a timeout of 0, it checks once without waiting.
        """
        seconds = _timeout_seconds(timeout)
        try:
            if seconds == 0:
                info = await self._check_once()
            else:
                async with asyncio.timeout(seconds):
                    info = await self._wait_until_finished()
        except TimeoutError:
            raise TimeoutError(f"the task {self.id} was not seen to finish within {seconds:g} s") from None
        except NotFound as error:
            hint = (
                "a finished task is deleted after its `keep` time, by a limit, or by a full store if it has no result, "
                "and a restore loses the newest tasks"
            )
            raise NotFound(f"{error.message}: {self.id}; {hint}") from None

        if info.state == "failed":
            raise TaskFailed(info.error)
        if info.state == "cancelled":
            raise TaskCancelled(self.id)
        return cast(R, self._decoded(info))

    async def _check_once(self) -> TaskInfo:
        """Return the finished task. Raise TimeoutError if it is unfinished, or if the cluster is unreachable."""
        try:
            info = await self._app.client.tasks.get(self.id, wait=False, exact=self._is_exact, timeout=None)
        except ClientError as error:
            if is_outage(error):
                raise TimeoutError from None
            raise
        if info.state not in FINISHED:
            raise TimeoutError
        return info

    async def _wait_until_finished(self) -> TaskInfo:
        """Poll until the task has finished, and log each outage once."""
        is_reachable = True
        while True:
            try:
                info = await self._app.client.tasks.get(self.id, wait=True, exact=self._is_exact, timeout=POLL_SECONDS)
            except ClientError as error:
                if not is_outage(error):
                    raise
                if is_reachable:
                    log.warning("cluster is unreachable; still waiting", task=self.id, reason=error.message)
                is_reachable = False
                await asyncio.sleep(RETRY_SECONDS)
                continue

            if info.state in FINISHED:
                return info
            is_reachable = True

    def _decoded(self, info: TaskInfo) -> Any:
        if self._decode is not None:
            return self._decode(info.result)
        return self._app.decode_result(info.name, info.result)

    async def info(self) -> TaskInfo:
        """Return the task's current state."""
        return await self._app.client.tasks.get(self.id, exact=self._is_exact)

    async def cancel(self, *, force: bool = False) -> str:
        """Cancel the task and return its state, which stays "running" until its worker has stopped it.

        force: stop a workflow run without letting it compensate or cancel its children. A task with `key` or
            `debounce` is cancelled at once and frees its key, even if its function is still running.

        A task that is submitted with the id of a cancelled run waits until that run has ended, and then replaces the
        run and its journal. It replaces no dead letter: if the compensation fails, it waits until the run has been
        resumed and has ended, or is deleted. Meanwhile, the id shows the old run, the new task's delay and timeouts
        have not begun, signals are kept for the new run, and a further cancellation drops it. A new task
        waits in the same way for a cancelled task that still holds its key.
        """
        return await self._app.client.tasks.cancel(self.id, force=force, exact=self._is_exact)

    async def retry(self, *, from_step: str | int | None = None, confirmed: bool = False) -> None:
        """Requeue the task if it is dead-lettered or cancelled. A workflow run resumes from its failed step.

        from_step, confirmed: for workflow runs, as in `TaskCalls.retry`.

        Resuming a run also retries the parallel steps that failed later, and a dead-lettered child. A wait that had
        timed out begins again, and so do the asyncio timeouts that were running. Signals that the run's compensation
        had received are delivered again.

        In a rerun, waits receive the same signals again. If several steps have the name in `from_step`, give the number
        of the journal entry, from `kvctl task show ID`.
        """
        await self._app.client.tasks.retry(self.id, from_step=from_step, confirmed=confirmed, exact=self._is_exact)

    async def status(self, kind: Any = Any) -> Any:
        """Return what a workflow run has last passed to `set_status`, as the type `kind`, or None."""
        data = (await self.info()).status or b"null"
        warn(codec.key_warning("a run's status", data, kind))
        return codec.decode_untagged(json.loads(data), kind)

    async def signal(
        self, name: str, value: object = None, *, kind: Any = None, idempotency_key: str | None = None
    ) -> None:
        """Send a signal to a workflow run. It is durable when this returns. See `txn.signal`.

        idempotency_key: makes a repeated call have no effect, as for `Client.put`.
        """
        operation = txn.signal(self.id, name, value, kind=kind)
        if self._is_exact:
            operation.is_exact = True
        await self._app.client.txn(then=[operation], idempotency_key=idempotency_key)

    async def journal(self) -> list[JournalEntry]:
        """Return the steps, waits, signals and children of a workflow run, in order.

        The entries of one operation have the same `key`. The cluster writes the last four of these kinds, and the
        worker the others:

        - `step`: A step has returned `data`, or has failed for good with `error`. A child that could not be started or
        resumed has such an entry too.

        - `retry`: A try of a step has failed with `error`. The next one follows after `wait` seconds. With the `state`
        `cancelled`, the function has interrupted the step instead, and with `waiting`, its worker has. Neither uses up
        a retry.

        - `value`: The run has called `now`, `random`, `uuid` or `set_status`. With the key `note`, the entry belongs to
        no call: `checkpoint` holds the fingerprint of a run that has advanced without another entry.

        - `patch`: The run has called `patched`, and `data` is the answer. That is True or `"retired"`; a journal of
        release 0.7 or older may also have False.

        - `sleep`: The run has begun to sleep for `wait` seconds. A timer of asyncio has the name `asyncio`.

        - `wait`: The run has begun to wait for the signal `name`, for at most `wait` seconds. There is none if the
        signal was there already.

        - `timeout`: A sleep is over, or a wait has timed out.

        - `child`: The run has started the task whose id is `data`.

        - `cancelling`: The run has cancelled its children.

        - `continued`: The run has continued as new with the arguments `data`. Earlier entries are deleted, except for
        signals that it has not received.

        - `failed`: The function has raised `error`. That text is empty if the run was cancelled.

        - `signal`: `user` has sent the signal `name` with the value `data`.

        - `child_end`: A child has finished in `state`, with the result `data` or with `error`.

        - `cancel`: `user` has asked the run to stop.

        - `resume`: `user` has retried the run after it was dead-lettered or cancelled, or has rerun it from a step.

        A recorded value takes one entry, and a timer two. A wait takes one if it has to wait, and another if it times
        out.

        The timeline of `kvctl task show` has a line for each entry, with results and errors cut to 200 characters.
        Piped output is tab-separated and omits the entry's number, and `-w fields` omits the timeline. With `-w json`,
        the field `journal` has the complete entries, with their `data` in base64. A step appears when it ends, and
        `Attempt` counts the attempts since the run was last suspended. A run that a nearly full store holds back shows
        that as its progress.
        """
        return await self._app.client.tasks.journal(self.id)

    async def dismiss(self) -> None:
        """Delete the task, which must be dead-lettered or cancelled. See `TaskCalls.dismiss`."""
        await self._app.client.tasks.dismiss(self.id, exact=self._is_exact)

    async def delete(self) -> Deleted:
        """Delete the task, which must have finished, and its descendants. See `TaskCalls.delete`."""
        return await self._app.client.tasks.delete(self.id, exact=self._is_exact is True)


def _timeout_seconds(timeout: Duration | None) -> float | None:
    if timeout is None or timeout == inf:
        return None
    if isinstance(timeout, int | float):
        timeout = max(timeout, 0)  # a caller may compute a negative timeout from a deadline
    return duration_ms("timeout", timeout) / 1000
