"""Records each attempt of a task as a `Run`, from which Django's `TaskResult` gets its workers, times and errors.

An attempt writes one key, which ends with its fencing token, when it starts and again if it fails. The attempt that
succeeds moves all the records into the task's result.
"""

import json
import os
import socket
import time
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Final, cast, final

from kvstore.client import txn
from kvstore.client.background_loop import loop_thread
from kvstore.client.errors import ClientError
from kvstore.client.logs import Logger
from kvstore.client.tasks.django_errors import django_prefix
from kvstore.client.types import GetResult
from kvstore.contrib.django import records
from kvstore.contrib.django.options import Options
from kvstore.contrib.django.records import Run
from kvstore.tasks import Attempt
from kvstore.tasks.attempt.outcome import Failure

log = Logger(__name__)

# Extra TTL for an attempt's record, which must outlive its task even if the task finishes much later.
RUN_SLACK_SECONDS: Final = 86400


@final
class AttemptHistory:
    """The records of a task's attempts, up to the current one."""

    def __init__(self, options: Options, attempt: Attempt) -> None:
        self._options = options
        self._attempt = attempt
        self._prefix = django_prefix(attempt.id, options.prefix)
        self._key = f"{self._prefix}{attempt.token:016x}"  # fencing tokens grow, so the keys sort by attempt
        self._is_saved = False
        self._earlier: list[Run] = []
        self._current = Run(worker=f"{socket.gethostname()[:50]}:{os.getpid()}", time=time.time())

    @property
    def runs(self) -> list[Run]:
        return [*self._earlier, self._current]

    def record_start(self) -> None:
        loop_thread().run(self._save_and_load())

    def record_failure(self, error: BaseException, failure: Failure) -> None:
        self._current = replace(self._current, exception_class=records.class_path(type(error)), traceback=failure.error)
        loop_thread().run(self._save_and_load())

    def move_to_result(self) -> Sequence[Run]:
        """Return the attempts' records for the task's result. Their keys are deleted when the task completes."""
        if self._is_saved:
            self._attempt.delete(self._prefix, prefix=True)
        return records.shortened(self.runs)

    async def _save_and_load(self) -> None:
        """Store the current attempt, and load the earlier ones.

        An error is only logged, because failed bookkeeping must not fail the task.
        """
        ttl = self._options.keep_seconds + RUN_SLACK_SECONDS
        get_earlier = txn.get(self._prefix, range_end=self._key)
        put = txn.put(self._key, json.dumps(asdict(self._current)), ttl=ttl)
        try:
            result = await self._options.client.txn(then=[get_earlier, put])
        except ClientError as error:
            log.warning("could not record task attempt", task=self._attempt.id, reason=error.message)
            return
        self._is_saved = True
        self._earlier = records.read_runs(cast(GetResult, result.responses[0]))
