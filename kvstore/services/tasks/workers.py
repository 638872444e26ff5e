"""The streams of the workers that are connected to this member: registrations, heartbeats and assignments.

A worker may connect to any member and reconnect to another one, which sends it its assigned tasks again. A worker
without a stream is assigned nothing new, and when its lease expires, its tasks are assigned to other workers.

Each task is checked against the stream's user when it is sent, and the whole stream whenever users or roles change.

A worker is identified by the id of its lease. An *attempt* is one run of a task on a worker, and is identified by its
fencing token. The *ledger* is the replicated state of queues and workers, and has a Delivery for each running attempt.
"""

import asyncio
import secrets
from collections import deque
from collections.abc import Sequence
from typing import Final, final

from google.protobuf.message import DecodeError

from kvstore.auth.table import Identity
from kvstore.common import levels
from kvstore.common.task_rules import CAPACITY_MAX, PROGRESS_LENGTH_MAX, shorten
from kvstore.errors import PERMISSION_DENIED, TOO_MANY_REQUESTS, KvError
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.tasks_pb2 import Delivery
from kvstore.rpc.server.base import Stream
from kvstore.rpc.server.local import GATEWAY_ACCEPT
from kvstore.server.auth import LOGGED_OUT, Login
from kvstore.server.members.features import TASKS
from kvstore.server.requests.proposal import Proposal
from kvstore.server.server import KvServer
from kvstore.services.tasks.attempt_encoder import AttemptEncoder
from kvstore.services.tasks.checks import DEFAULT_QUEUE, bad_request, check_work
from kvstore.services.tasks.old_levels import check_early
from kvstore.services.tasks.worker_cleanup import WorkerCleanup, propose_as_member
from kvstore.services.watch import MALFORMED_MESSAGE
from kvstore.state.applier import Result
from kvstore.state.command import Op
from kvstore.state.queue_commands import TaskEvents
from kvstore.state.tasks.admission.permissions import refuse_reading_task, refuse_taking_tasks
from kvstore.state.tasks.reads import read_options
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables.consumer_groups import is_subscription

MESSAGE_BYTES: Final = 1 << 20  # the size limit of a response; sending pauses while this much is unread
QUEUED_BYTES_MAX: Final = 16 << 20  # a stream with more unread bytes is closed
PROGRESS_SECONDS: Final = 1.0  # how often a worker's progress reports are written to the log


@final
class Workers:
    def __init__(self, server: KvServer) -> None:
        self._server = server
        self._streams: dict[int, WorkerStream] = {}  # each worker's newest stream, keyed by its lease id
        self.cleanup = WorkerCleanup(server)
        server.auth.on_change.append(self._check_again)
        server.tasks.on_assigned.append(self._on_assigned)
        server.tasks.on_events.append(self._on_events)
        server.store.on_swap.append(self._on_snapshot_installed)

    def open(self, stream: Stream) -> "WorkerStream":
        return WorkerStream(self, self._server, stream)

    def add_stream(self, worker_id: int, stream: "WorkerStream") -> None:
        previous = self._streams.get(worker_id)
        self._streams[worker_id] = stream
        if previous is not None and previous is not stream:
            previous.stream.close()

    def remove_stream(self, worker_id: int, stream: "WorkerStream") -> None:
        if self._streams.get(worker_id) is stream:
            del self._streams[worker_id]

    def _on_assigned(self, assigned: list[Delivery]) -> None:
        if not self._streams:
            return
        encoder = AttemptEncoder(self._server.store, self._server.tasks)
        by_worker: dict[int, list[Delivery]] = {}
        for delivery in assigned:
            if delivery.holder in self._streams:
                by_worker.setdefault(delivery.holder, []).append(delivery)
        for worker_id, deliveries in by_worker.items():
            if worker_id in self._streams:
                self._streams[worker_id].send_attempts(deliveries, encoder)

    def _on_events(self, events: TaskEvents) -> None:
        for worker_id, token in events.cancelled:
            if worker_id in self._streams:
                self._streams[worker_id].cancel([token])

    def _on_snapshot_installed(self) -> None:
        """Close all streams after a snapshot has replaced the state, so that workers reconnect and get their tasks."""
        for stream in list(self._streams.values()):
            stream.stream.close()

    def _check_again(self) -> None:
        for stream in list(self._streams.values()):
            stream.close_if_unauthorized()

    def tick(self, now: float) -> None:
        self.cleanup.evict_unauthorized()
        for stream in list(self._streams.values()):
            stream.tick(now)


@final
class WorkerStream:
    """One stream of a worker. It proposes the worker's requests, and sends the worker its assignments."""

    def __init__(self, workers: Workers, server: KvServer, stream: Stream) -> None:
        self.stream = stream
        self._workers = workers
        self._cleanup = workers.cleanup
        self._server = server
        self._stream_id = secrets.randbits(64)
        self._login = Login(server.auth, stream)
        self._worker_id = 0  # the worker's lease id; 0 until its first registration

        self._registration = pb.TaskWorkRequest()  # the worker's last registration
        self._had_limited_queue = False  # whether a queue had a rate or concurrency limit at that registration

        # The stages of a stream, in their usual order. It can be half-closed or closed at any stage.
        self._is_proposed = False  # whether a registration has been proposed for this stream
        self._is_confirmed = False  # whether the registration is confirmed and the worker was sent its current tasks
        self._is_half_closed = False  # whether the worker has closed its side of the stream
        self._is_closed = False  # whether sending has stopped and the cleanup has begun

        # Attempts are identified by their fencing tokens.
        self._unsent_tokens: deque[int] = deque()  # held back until the worker has read the earlier attempts
        # The attempts for which a proposal is in flight, either to start them or to stop their run timeouts.
        self._tokens_in_proposal: set[int] = set()
        self._last_heartbeats: dict[int, float] = {}  # the time of each attempt's last heartbeat
        self._progress: dict[int, str] = {}  # progress reports that are not in the log yet
        self._progress_proposed_at = 0.0

        # The worker's queues that belonged to an existing subscription at the last `_report_deleted_groups`.
        self._subscription_queues: set[str] = set()
        self._is_paused: bool | None = None  # the pause state last sent to an ordered subscriber, or None

    @property
    def _is_active(self) -> bool:
        return self._is_confirmed and not self._is_closed

    # From the worker

    def received(self, messages: list[bytes]) -> None:
        """Handle requests. A request with `is_beat` only reports on attempts. Any other also registers the worker."""
        for message in messages:
            try:
                request = pb.TaskWorkRequest.FromString(message)
            except DecodeError:
                self._close(MALFORMED_MESSAGE)
                return
            if request.beats:
                self._record_heartbeats(request.beats)
            if request.stalled and self._server.store.feature_level >= levels.TRANSACTIONS:
                self._stop_run_timeouts(request.stalled[:CAPACITY_MAX])
            if not request.is_beat:
                self._register(request)
            elif request.starting and self._is_active:
                self._propose_starts(list(dict.fromkeys(request.starting[:CAPACITY_MAX])))

    def _propose_starts(self, tokens: list[int]) -> None:
        """Propose the start of these attempts, and confirm it to the worker. The worker retries until confirmed."""
        attempts = self._attempts_by_token()
        unstarted = [token for token in tokens if token in attempts and attempts[token].awaits_start]
        proposed = [token for token in unstarted if token not in self._tokens_in_proposal]
        if not proposed:
            self._confirm_starts(tokens)
            return

        def done(_: Result) -> None:
            self._tokens_in_proposal.difference_update(proposed)
            self._confirm_starts(tokens)

        self._tokens_in_proposal.update(proposed)
        request = pb.TaskWorkRequest(worker=self._worker_id, starting=proposed, is_beat=True)
        propose_as_member(self._server, pb.TaskCommand(work=request), done)

    def _confirm_starts(self, tokens: list[int]) -> None:
        if self._is_closed:
            return
        attempts = self._attempts_by_token()
        self._cancel_ended(tokens)
        started = [token for token in tokens if token in attempts and not attempts[token].awaits_start]
        if started:
            self._send(pb.TaskWorkResponse(started=started))

    def _stop_run_timeouts(self, tokens: list[int]) -> None:
        """Propose to stop the run timeouts of attempts that are stalled, because they wait for the cluster."""
        attempts = self._attempts_by_token()
        deadlines = {token: attempts[token].at for token in tokens if token in attempts}
        with_timeout = {token for token, deadline in deadlines.items() if deadline}
        with_timeout -= self._tokens_in_proposal
        if with_timeout:
            self._tokens_in_proposal |= with_timeout
            command = pb.TaskCommand(
                work=pb.TaskWorkRequest(worker=self._worker_id, stalled=sorted(with_timeout), is_beat=True)
            )
            propose_as_member(self._server, command, lambda _: self._tokens_in_proposal.difference_update(with_timeout))

    def _record_heartbeats(self, beats: Sequence[pb.TaskBeat]) -> None:
        """Note the heartbeats and their progress reports, and cancel those attempts that have ended."""
        now = asyncio.get_running_loop().time()
        attempts = self._attempts_by_token()
        for beat in beats:
            if beat.token not in attempts:
                continue
            self._last_heartbeats[beat.token] = now
            if beat.progress:
                self._progress[beat.token] = shorten(beat.progress, PROGRESS_LENGTH_MAX)
        self._cancel_ended([beat.token for beat in beats[:CAPACITY_MAX]])

    def _cancel_ended(self, tokens: list[int]) -> None:
        """Tell the worker to cancel attempts that have ended, in case it was disconnected when they ended."""
        worker = self._cleanup.find_worker(self._worker_id, self._stream_id)
        # `worker` is None if a newer stream has replaced this one. It is then unknown which attempts the worker holds.
        if worker is not None and self._is_active:
            self.cancel([token for token in tokens if token not in worker.attempts])

    def _register(self, request: pb.TaskWorkRequest) -> None:
        try:
            if self._worker_id and request.worker != self._worker_id:
                raise bad_request("a stream cannot change its worker")
            check_work(request)
        except KvError as error:
            self._close(error)
            return

        is_first_registration = not self._worker_id
        if is_first_registration and not request.queues:
            request.queues.append(DEFAULT_QUEUE)
        self._worker_id = request.worker
        # Only the registration itself goes into the log. The client must not set the fields that members set.
        request.DiscardUnknownFields()
        request.ClearField("beats")
        request.ClearField("starting")
        request.ClearField("stalled")
        request.stream = self._stream_id
        request.is_closed = False
        request.is_gone = False
        self._registration = request
        self._server.features.when_enabled(
            TASKS, lambda: self._propose_registration(request), self._on_registration_result
        )

    def _has_limited_queue(self, request: pb.TaskWorkRequest) -> bool:
        """Whether one of the worker's queues limits its rate or concurrency.

        Such a worker must not prefetch, because prefetched tasks would start in bursts or use up the limit.
        """
        ledger = self._server.tasks.ledger
        names = tuple(request.queues)
        if not names and self._worker_id in ledger.workers:  # a registration without queues keeps the earlier ones
            names = ledger.workers[self._worker_id].queues
        settings = [ledger.queues[name].row for name in names if name in ledger.queues]
        return any(queue.rate or queue.concurrency for queue in settings)

    def _propose_registration(self, request: pb.TaskWorkRequest) -> None:
        if self._is_closed:
            return
        command = pb.TaskCommand(work=request)
        command.work.ClearField("prefetch")
        self._had_limited_queue = self._has_limited_queue(request)
        if self._had_limited_queue and request.prefetch < request.capacity:
            command.work.capacity -= request.prefetch  # the capacity includes the tasks to prefetch

        try:
            who = self._login.identity()
            check_early(self._server.store, self._server.tasks.ledger, command, who)
        except KvError as error:
            self._on_registration_result(error)
            return
        self._is_proposed = True
        self._server.propose(
            [Proposal(Op.TASK, command.SerializeToString(), self._on_registration_result, who.user, who.revision)]
        )

    def _on_registration_result(self, result: Result) -> None:
        """Close the stream after an error. After the first success, send the worker its current attempts."""
        if isinstance(result, KvError):
            self._close(result)
            return
        self.close_if_unauthorized()  # permissions may have changed in the same batch of entries
        if self._is_confirmed or self._is_closed:
            return

        self._is_confirmed = True
        self._workers.add_stream(self._worker_id, self)
        self._report_deleted_groups()
        attempts = self._attempts_by_token()
        if attempts:
            self.send_attempts(list(attempts.values()))
        else:  # the first response confirms the registration
            body = pb.TaskWorkResponse(is_missing=self._lacks_group()).SerializeToString()
            self.stream.send([self._server.header(self._server.store.current_revision) + body])
            self._flush()

    def _lacks_group(self) -> bool:
        """Whether the worker has registered for a consumer group that does not exist."""
        worker = self._cleanup.find_worker(self._worker_id, self._stream_id)
        if worker is None:
            return False
        return any(is_subscription(queue) and queue not in self._subscription_queues for queue in worker.queues)

    def _attempts_by_token(self) -> dict[int, Delivery]:
        worker = self._cleanup.find_worker(self._worker_id, self._stream_id)
        return {} if worker is None else worker.attempts

    # Permissions

    def close_if_unauthorized(self) -> None:
        """Close the stream if its user is gone, or may no longer work on its queues."""
        table = self._server.store.auth
        ledger = self._server.tasks.ledger
        if not table.enabled:
            return
        try:
            who = self._login.identity()
        except KvError:
            # The login is no longer valid. The worker may log in again and keep its tasks, unless its user was deleted.
            is_user_deleted = bool(self._login.user) and self._login.user not in table.users
            self._close(LOGGED_OUT, is_denied=is_user_deleted)
            return
        worker = self._cleanup.find_worker(self._worker_id, self._stream_id)
        if worker is not None and refuse_taking_tasks(table, who, worker.all_queues, ledger) is not None:
            self._close(PERMISSION_DENIED, is_denied=True)

    def _may_receive(self, who: Identity, delivery: Delivery) -> bool:
        store = self._server.store
        if refuse_taking_tasks(store.auth, who, [delivery.queue], self._server.tasks.ledger) is not None:
            # The subscription now covers keys that this user may not read, so apply would refuse the completion.
            return False
        task_id = delivery.item
        task = read_options(TaskRows(store), task_id)
        return refuse_reading_task(store.auth, who, task, store) is None

    # To the worker

    def send_attempts(self, deliveries: list[Delivery], encoder: AttemptEncoder | None = None) -> None:
        tokens = [delivery.number for delivery in deliveries]
        self._unsent_tokens.extend(tokens)
        # A queue this long means that the worker is not reading. Drop the attempts that have ended meanwhile.
        if len(self._unsent_tokens) > 2 * CAPACITY_MAX:
            self._unsent_tokens = deque(
                [token for token in self._unsent_tokens if token in self._server.tasks.ledger.running]
            )
        # Check here as well as in `tick`, since a consumer group may be created and deleted between two ticks.
        self._report_deleted_groups()
        self._flush(encoder)

    def _flush(self, encoder: AttemptEncoder | None = None) -> None:
        """Send at most one response with pending attempts. `drained` sends the rest when the stream has room."""
        if self._unsent_tokens and self.stream.queued_bytes < MESSAGE_BYTES:
            self._send_next_response(encoder or AttemptEncoder(self._server.store, self._server.tasks))
        if self._is_half_closed and not self._unsent_tokens:
            self.stream.close()

    def _send_next_response(self, encoder: AttemptEncoder) -> None:
        store = self._server.store
        worker = self._cleanup.find_worker(self._worker_id, self._stream_id)
        attempts = {} if worker is None else worker.attempts
        who = self._login.identity()  # this cannot fail, since a stream is closed when its login ends
        queues = () if worker is None else worker.queues
        ledger = self._server.tasks.ledger
        if store.auth.enabled and refuse_taking_tasks(store.auth, who, queues, ledger) is not None:
            self._close(PERMISSION_DENIED, is_denied=True)  # a subscription's keys have changed since the last tick
            return

        parts = [self._server.header(store.current_revision)]
        cancelled: list[int] = []
        size = 0
        while self._unsent_tokens and size < MESSAGE_BYTES:
            token = self._unsent_tokens.popleft()
            delivery = attempts.get(token)
            if delivery is None:  # the attempt has ended before it could be sent
                continue
            if store.auth.enabled and not self._may_receive(who, delivery):
                self._close(PERMISSION_DENIED, is_denied=True)
                return
            attempt = encoder.encode(delivery)
            parts.append(attempt)
            size += len(attempt)
            if delivery.HasField("task") and delivery.task.is_cancelled:
                cancelled.append(token)

        if size:
            self.stream.send([b"".join(parts)])
        if cancelled:
            self.cancel(cancelled)

    def cancel(self, tokens: list[int]) -> None:
        self._send(pb.TaskWorkResponse(cancelled=tokens))

    def _report_deleted_groups(self) -> None:
        """Tell the worker if one of its subscriptions was deleted.

        Older clients would mistake a NOT_FOUND error for an expired lease, so a normal response is sent instead.
        """
        worker = self._cleanup.find_worker(self._worker_id, self._stream_id)
        subscriptions = self._server.tasks.ledger.subscriptions
        if not (subscriptions or self._subscription_queues):
            return
        previous_queues = self._subscription_queues
        self._subscription_queues = set() if worker is None else subscriptions.keys() & worker.queues
        if any(queue not in subscriptions for queue in previous_queues):
            self._send(pb.TaskWorkResponse(is_deleted=True))

    def _report_pause(self) -> None:
        """Tell an ordered subscriber when it is paused or resumed.

        The cluster cannot simply stop sending, because such a subscriber reads the history itself.
        """
        ledger = self._server.tasks.ledger
        for name in self._subscription_queues:
            if ledger.subscriptions[name].is_ordered and ledger.queues[name].row.paused != self._is_paused:
                self._is_paused = ledger.queues[name].row.paused
                self._send(pb.TaskWorkResponse(is_paused=self._is_paused))

    def _send(self, response: pb.TaskWorkResponse) -> None:
        """Send a response, unless it is empty. Close the stream instead if the worker has too much unread data."""
        if self.stream.queued_bytes > QUEUED_BYTES_MAX:
            self._close(TOO_MANY_REQUESTS)
        elif encoded := response.SerializeToString():
            self.stream.send([encoded])

    # Periodic checks

    def tick(self, now: float) -> None:
        """Fail the attempts whose heartbeats have timed out, and propose the progress of the other attempts."""
        self.close_if_unauthorized()  # a subscription's key range may have changed, and with it the permissions needed
        if self._cleanup.find_worker(self._worker_id, self._stream_id) is None:
            self._close(error=None)  # the worker's lease has expired, or the worker has connected to another member
        if self._is_closed:
            return
        self._report_deleted_groups()
        self._report_pause()
        # A queue's limit was set or removed, which changes whether the worker may prefetch.
        if self._registration.prefetch and self._had_limited_queue != self._has_limited_queue(self._registration):
            self._propose_registration(self._registration)

        attempts = dict(self._attempts_by_token())
        self._fail_silent_attempts(attempts, now)
        if self._progress and now - self._progress_proposed_at >= PROGRESS_SECONDS:
            self._progress_proposed_at = now
            self._propose_progress(attempts)

    def _fail_silent_attempts(self, attempts: dict[int, Delivery], now: float) -> None:
        self._last_heartbeats = {token: time for token, time in self._last_heartbeats.items() if token in attempts}
        for token, delivery in attempts.items():
            timeout = delivery.task.heartbeat_ms / 1000
            if not timeout or delivery.awaits_start:
                continue
            last_beat = self._last_heartbeats.setdefault(token, now)
            if now - last_beat > timeout:
                self._last_heartbeats[token] = now  # do not propose this again before another timeout has passed
                error = f"the attempt sent no heartbeat for {timeout:g} s"
                self._propose_once(pb.TaskCommand(fail=pb.TaskFailRequest(id=delivery.item, token=token, error=error)))
                self.cancel([token])

    def _propose_progress(self, attempts: dict[int, Delivery]) -> None:
        beats = [pb.TaskBeat(token=token, progress=text) for token, text in self._progress.items() if token in attempts]
        self._progress = {}
        if beats:
            request = pb.TaskWorkRequest(worker=self._worker_id, beats=beats, is_beat=True)
            self._propose_once(pb.TaskCommand(work=request))

    def _propose_once(self, command: pb.TaskCommand) -> None:
        """Propose a command without retries.

        If the proposal is lost, a heartbeat timeout is proposed again after another timeout. A progress report is not
        repeated: it is only informative, and the task's next report replaces it.
        """
        propose_as_member(self._server, command, lambda _: None)

    # The stream

    def drained(self) -> None:
        if self._is_confirmed:
            self._flush()

    def half_closed(self) -> None:
        """The worker is leaving: close the stream once its pending responses are sent.

        A plain HTTP client ends its request before it reads, so a worker of the JSON gateway leaves by disconnecting.
        """
        if self._worker_id and GATEWAY_ACCEPT in self.stream.metadata:
            return
        self._is_half_closed = True
        if self._is_confirmed or not self._worker_id:
            self._flush()

    def closed(self) -> None:
        self._start_cleanup(is_denied=False)

    def _close(self, error: KvError | None, *, is_denied: bool = False) -> None:
        """Close the stream. Clean up at once, because the client may never read far enough to see the close."""
        self._start_cleanup(is_denied=is_denied)
        self.stream.close(error)

    def _start_cleanup(self, *, is_denied: bool) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self._unsent_tokens.clear()
        self._workers.remove_stream(self._worker_id, self)
        if not self._is_proposed:
            return
        if is_denied:
            self._cleanup.denied(self._worker_id, self._stream_id)
        else:
            self._cleanup.closed(self._worker_id, self._stream_id)
