"""Handles one stream of Tasks.Work: registers its worker, and passes the worker's reports on.

    the worker sends its lease, queues and capacity   ->  the registration is proposed
    the registration is applied                       ->  the worker gets its current attempts, or an empty response

A worker registers again on the same stream to change its queues or its capacity.

The stream records its progress in its `connection`:

    worker_id      is set once the worker has sent a valid registration
    is_proposed    a registration has been proposed, so the cluster must be told when the stream closes
    is_confirmed   a registration has been applied
    is_closed      can become true at any stage; `is_active` means confirmed and not closed
"""

from functools import partial
from typing import Final, final

from google.protobuf.message import DecodeError

from kvstore.common.queues.task_rules import CAPACITY_MAX, DEFAULT_QUEUE
from kvstore.errors import AUTH_OLD_REVISION, Code, KvError
from kvstore.pb import tasks_pb2 as pb
from kvstore.queues.services.tasks.checks import bad_request, check_work
from kvstore.queues.services.tasks.new_tasks import prepare_limits
from kvstore.queues.services.tasks.worker.connection import WorkerConnection
from kvstore.queues.services.tasks.worker.outbox import AttemptOutbox
from kvstore.queues.services.tasks.worker.refused import RefusedTasks
from kvstore.queues.services.tasks.worker.reports import AttemptReports
from kvstore.queues.services.tasks.worker.subscription_notices import SubscriptionNotices
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.rpc.server.local import GATEWAY_ACCEPT
from kvstore.store.access import REPEATS_MAX
from kvstore.store.replica import Replica
from kvstore.store.requests.proposal import Proposal
from kvstore.store.services.watch import MALFORMED_MESSAGE
from kvstore.store.state.applier import Result
from kvstore.store.state.command import Op

# After UNAVAILABLE a worker reconnects, and so learns whether its lease still exists.
SUPERSEDED: Final = KvError(Code.UNAVAILABLE, "kvstore: a newer stream uses the worker's lease, or the lease has ended")


@final
class WorkerStream:
    """The handler of one worker's stream. Once confirmed, it lists itself in `streams`, under its worker's id."""

    def __init__(
        self,
        replica: Replica,
        tasks: Tasks,
        connection: WorkerConnection,
        streams: dict[int, WorkerStream],
        response_bytes: int,
    ) -> None:
        self._replica = replica
        self._tasks = tasks
        self._streams = streams
        self.connection = connection
        self._reports = AttemptReports(replica, connection)
        self._refused = RefusedTasks(replica, tasks, connection, response_bytes)
        self._notices = SubscriptionNotices(tasks, connection)
        self.outbox = AttemptOutbox(replica, tasks, connection, self._notices, response_bytes)

        self._registration = pb.TaskWorkRequest()  # the worker's last registration
        self._had_limited_queue = False  # whether a queue had a rate or concurrency limit at that registration

        connection.on_close.append(self._on_close)

    @property
    def _has_registered(self) -> bool:
        return self.connection.worker_id != 0

    # Called by the RPC server

    def received(self, messages: list[bytes]) -> None:
        """Handle requests. A request with `is_beat` only reports on attempts. Any other also registers the worker."""
        for message in messages:
            try:
                request = pb.TaskWorkRequest.FromString(message)
            except DecodeError:
                self.connection.close(MALFORMED_MESSAGE)
                return

            if request.beats:
                self._reports.record_heartbeats(request.beats)
            # `stalled` has the fencing tokens of attempts that wait for the cluster, and so must not time out.
            if request.stalled:
                self._reports.stop_run_timeouts(request.stalled[:CAPACITY_MAX])
            if not request.is_beat:
                self._register(request)
            elif self.connection.is_active:
                self._report_starts(request)
                self._refused.propose_unfit(request.unfit)

    def _report_starts(self, request: pb.TaskWorkRequest) -> None:
        """`starting` has the fencing tokens of attempts that the worker is about to run."""
        if not request.starting:
            return
        limits = request.limits[:CAPACITY_MAX]
        try:
            prepare_limits(limits)
        except KvError as error:
            self.connection.close(error)
            return
        distinct_tokens = list(dict.fromkeys(request.starting[:CAPACITY_MAX]))
        self._reports.propose_starts(distinct_tokens, limits)

    def drained(self) -> None:
        if self.connection.is_confirmed:
            self.outbox.flush()

    def half_closed(self) -> None:
        """The worker can report nothing more, so fail the stream once its pending responses are sent.

        A plain HTTP client ends its request before it reads, so a worker of the JSON gateway leaves by disconnecting.
        """
        is_gateway_worker = self._has_registered and GATEWAY_ACCEPT in self.connection.stream.metadata
        if is_gateway_worker:
            return
        self.outbox.closes_when_empty = True
        awaits_confirmation = self._has_registered and not self.connection.is_confirmed
        if not awaits_confirmation:
            self.outbox.flush()

    def closed(self) -> None:
        self.connection.clean_up(is_denied=False)

    # Registration

    def _register(self, request: pb.TaskWorkRequest) -> None:
        try:
            if self._has_registered and request.worker != self.connection.worker_id:
                raise bad_request("a stream cannot change its worker")
            check_work(request)
        except KvError as error:
            self.connection.close(error)
            return

        if not self._has_registered and not request.queues:  # later, naming no queues keeps the earlier ones
            request.queues.append(DEFAULT_QUEUE)
        self.connection.worker_id = request.worker
        _keep_only_registration(request)
        request.stream = self.connection.stream_id
        self._registration = request
        self._propose_registration(request)

    def _has_limited_queue(self, request: pb.TaskWorkRequest) -> bool:
        """Whether one of the worker's queues limits its rate or concurrency.

        Such a worker must not prefetch, because prefetched tasks would start in bursts or use up the limit.
        """
        ledger = self._tasks.ledger
        names = tuple(request.queues)
        worker_id = self.connection.worker_id
        if not names and worker_id in ledger.workers:  # a registration without queues keeps the earlier ones
            names = ledger.workers[worker_id].queues
        settings = [ledger.queues[name].row for name in names if name in ledger.queues]
        return any(queue.rate or queue.concurrency or queue.key_concurrency for queue in settings)

    def _propose_registration(self, request: pb.TaskWorkRequest, repeats: int = 0) -> None:
        if self.connection.is_closed:
            return
        self._had_limited_queue = self._has_limited_queue(request)
        command = _registration_command(request, may_prefetch=not self._had_limited_queue)

        try:
            who = self.connection.login.identity()
        except KvError as error:
            self._on_registration_result(error)
            return
        self.connection.is_proposed = True
        done = partial(self._repeat_if_overtaken, request, repeats)
        self._replica.propose([Proposal(Op.TASK, command.SerializeToString(), done, who.user, who.revision)])

    def _repeat_if_overtaken(self, request: pb.TaskWorkRequest, repeats: int, result: Result) -> None:
        """Propose a registration again that has failed only because users or roles changed meanwhile."""

        def repeat(barrier_error: KvError | None) -> None:
            if barrier_error is None and request is self._registration:  # it must not undo a later registration
                self._propose_registration(request, repeats + 1)
            else:
                self._on_registration_result(result)

        if result == AUTH_OLD_REVISION and repeats < REPEATS_MAX:
            self._replica.when_linearizable(repeat)
        else:
            self._on_registration_result(result)

    def _on_registration_result(self, result: Result) -> None:
        """Close the stream after an error. After the first success, send the worker its current attempts."""
        if isinstance(result, KvError):
            self.connection.close(result)
            return
        self.connection.close_if_unauthorized()  # permissions may have changed in the same batch of entries
        if self.connection.is_confirmed or self.connection.is_closed:
            return

        self.connection.is_confirmed = True
        self._replace_previous_stream()
        self._notices.refresh()
        attempts = self.connection.attempts
        if attempts:
            self.outbox.send_attempts(list(attempts.values()))
        else:
            self._send_confirmation()
            self.outbox.flush()  # closes the stream if the worker has closed its sending side

    def _send_confirmation(self) -> None:
        """Send a response without attempts. `is_missing` says that one of the worker's subscriptions does not exist."""
        body = pb.TaskWorkResponse(is_missing=self._notices.lacks_subscription()).SerializeToString()
        self.connection.stream.send([self._replica.header(self._replica.store.current_revision) + body])

    def _replace_previous_stream(self) -> None:
        previous = self._streams.get(self.connection.worker_id)
        self._streams[self.connection.worker_id] = self
        if previous is not None:
            previous.connection.stream.close(SUPERSEDED)

    def _on_close(self) -> None:
        self.outbox.clear()
        if self._streams.get(self.connection.worker_id) is self:
            del self._streams[self.connection.worker_id]

    # Periodic checks

    def tick(self, now: float) -> None:
        self.connection.close_if_unauthorized()  # a subscription's keys may have changed, and so the permissions needed
        if self.connection.worker is None:  # its lease has expired, or it has connected to another member
            self.connection.close(SUPERSEDED)
        if self.connection.is_closed:
            return

        self._notices.tick()
        # A queue's limit was set or removed, which changes whether the worker may prefetch.
        if self._registration.prefetch and self._had_limited_queue != self._has_limited_queue(self._registration):
            self._propose_registration(self._registration)

        self._reports.tick(now)
        self._refused.tick()


def _registration_command(request: pb.TaskWorkRequest, *, may_prefetch: bool) -> pb.TaskCommand:
    """Build the command for the log, which has only a capacity. The request's capacity includes its `prefetch`."""
    command = pb.TaskCommand(work=request)
    command.work.ClearField("prefetch")
    capacity_without_prefetch = request.capacity - request.prefetch
    if not may_prefetch and capacity_without_prefetch > 0:
        command.work.capacity = capacity_without_prefetch
    return command


def _keep_only_registration(request: pb.TaskWorkRequest) -> None:
    """Clear the reports on attempts, and the fields that only members may set."""
    request.DiscardUnknownFields()
    request.ClearField("beats")
    request.ClearField("starting")
    request.ClearField("stalled")
    request.ClearField("limits")
    request.ClearField("unfit")
    request.is_closed = False
    request.is_gone = False
