"""Handles what a worker reports about its attempts, each of which it names by its fencing token.

starting   The worker is about to run the attempt. That is written to the log, and then confirmed to the worker.
stalled    The attempt waits for the cluster, so its run timeout is stopped.
beats      Heartbeats. They stay in this member's memory; only their progress texts and timeouts go to the log.

In the log, a report is a TaskWorkRequest with `is_beat`, which leaves the worker's registration as it is. Starts for
which the worker supplies limits are a TasksStart.
"""

import asyncio
from collections.abc import Sequence
from typing import Final, final

from kvstore.common.queues.task_rules import CAPACITY_MAX, PROGRESS_LENGTH_MAX, shorten
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.tasks_pb2 import Delivery
from kvstore.queues.services.tasks.worker.cleanup import propose_as_member
from kvstore.queues.services.tasks.worker.connection import WorkerConnection
from kvstore.queues.state.tasks.ledger.deliveries import heartbeat_timeout_ms
from kvstore.store.replica import Replica
from kvstore.store.state.applier import Result

PROGRESS_SECONDS: Final = 1.0  # how often a worker's progress reports are written to the log


@final
class AttemptReports:
    def __init__(self, replica: Replica, connection: WorkerConnection) -> None:
        self._replica = replica
        self._connection = connection
        # The attempts for which a proposal is in flight, either to start them or to stop their run timeouts.
        self._tokens_in_proposal: set[int] = set()
        self._last_heartbeats: dict[int, float] = {}  # the time of each attempt's last heartbeat
        self._progress: dict[int, str] = {}  # progress reports that are not in the log yet
        self._progress_proposed_at = 0.0

    # Starts and stalls

    def propose_starts(self, tokens: list[int], limits: Sequence[pb.TaskLimits]) -> None:
        """Propose the start of these attempts, and confirm it to the worker. The worker retries until confirmed."""
        attempts = self._connection.attempts
        unstarted = [token for token in tokens if token in attempts and attempts[token].awaits_start]
        proposed = [token for token in unstarted if token not in self._tokens_in_proposal]
        if not proposed:
            self._confirm_starts(tokens)
            return

        def done(_: Result) -> None:
            self._tokens_in_proposal.difference_update(proposed)
            self._confirm_starts(tokens)

        self._tokens_in_proposal.update(proposed)
        propose_as_member(self._replica, self._start_command(proposed, limits), done)

    def _start_command(self, tokens: list[int], limits: Sequence[pb.TaskLimits]) -> pb.TaskCommand:
        if limits:
            by_token = {supplied.token: supplied for supplied in limits}
            attempts = [by_token.get(token, pb.TaskLimits(token=token)) for token in tokens]
            return pb.TaskCommand(start=pb.TasksStart(attempts=attempts))
        return pb.TaskCommand(work=pb.TaskWorkRequest(worker=self._connection.worker_id, starting=tokens, is_beat=True))

    def _confirm_starts(self, tokens: list[int]) -> None:
        if self._connection.is_closed:
            return
        attempts = self._connection.attempts
        self._cancel_ended(tokens)
        started = [token for token in tokens if token in attempts and not attempts[token].awaits_start]
        if started:
            self._connection.send(pb.TaskWorkResponse(started=started))

    def stop_run_timeouts(self, tokens: list[int]) -> None:
        """Propose to stop the run timeouts of attempts that are stalled, because they wait for the cluster."""
        attempts = self._connection.attempts
        timed_tokens: set[int] = set()
        for token in tokens:
            has_deadline = token in attempts and attempts[token].due_time != 0
            if has_deadline and token not in self._tokens_in_proposal:
                timed_tokens.add(token)
        if not timed_tokens:
            return

        def done(_: Result) -> None:
            self._tokens_in_proposal.difference_update(timed_tokens)

        self._tokens_in_proposal.update(timed_tokens)
        request = pb.TaskWorkRequest(worker=self._connection.worker_id, stalled=sorted(timed_tokens), is_beat=True)
        propose_as_member(self._replica, pb.TaskCommand(work=request), done)

    # Heartbeats

    def record_heartbeats(self, beats: Sequence[pb.TaskBeat]) -> None:
        """Note the heartbeats and their progress reports, and cancel those attempts that have ended."""
        now = asyncio.get_running_loop().time()
        attempts = self._connection.attempts
        for beat in beats:
            if beat.token not in attempts:
                continue
            self._last_heartbeats[beat.token] = now
            if beat.progress:
                self._progress[beat.token] = shorten(beat.progress, PROGRESS_LENGTH_MAX)
        self._cancel_ended([beat.token for beat in beats[:CAPACITY_MAX]])

    def _cancel_ended(self, tokens: list[int]) -> None:
        """Tell the worker to cancel attempts that have ended, in case it was disconnected when they ended."""
        worker = self._connection.worker
        # `worker` is None if a newer stream has replaced this one. It is then unknown which attempts the worker holds.
        if worker is not None and self._connection.is_active:
            self._connection.cancel([token for token in tokens if token not in worker.attempts])

    def tick(self, now: float) -> None:
        """Fail the attempts whose heartbeats have timed out, and propose the progress of the other attempts."""
        attempts = dict(self._connection.attempts)
        self._fail_silent_attempts(attempts, now)
        if self._progress and now - self._progress_proposed_at >= PROGRESS_SECONDS:
            self._progress_proposed_at = now
            self._propose_progress(attempts)

    def _fail_silent_attempts(self, attempts: dict[int, Delivery], now: float) -> None:
        self._last_heartbeats = {token: time for token, time in self._last_heartbeats.items() if token in attempts}
        for token, delivery in attempts.items():
            timeout = heartbeat_timeout_ms(delivery) / 1000
            if not timeout or delivery.awaits_start:
                continue
            last_beat = self._last_heartbeats.setdefault(token, now)
            if now - last_beat > timeout:
                self._last_heartbeats[token] = now  # do not propose this again before another timeout has passed
                error = f"the attempt sent no heartbeat for {timeout:g} s"
                failure = pb.TaskFailRequest(id=delivery.task_id, token=token, error=error)
                self._propose_once(pb.TaskCommand(fail=failure))
                self._connection.cancel([token])

    def _propose_progress(self, attempts: dict[int, Delivery]) -> None:
        beats = [pb.TaskBeat(token=token, progress=text) for token, text in self._progress.items() if token in attempts]
        self._progress = {}
        if beats:
            request = pb.TaskWorkRequest(worker=self._connection.worker_id, beats=beats, is_beat=True)
            self._propose_once(pb.TaskCommand(work=request))

    def _propose_once(self, command: pb.TaskCommand) -> None:
        """Propose a command without retries.

        If the proposal is lost, a heartbeat timeout is proposed again after another timeout. A progress report is not
        repeated: it is only informative, and the task's next report replaces it.
        """
        propose_as_member(self._replica, command, lambda _: None)
