"""Detects that a consumer group is stalled: its queue is full, and yet its consumers have almost nothing to take.

Messages with the same key are delivered one at a time. Suppose that the queue has room for 1,000 messages, that all of
them have one key, and that the first one keeps failing. Then 999 messages are blocked behind it, and none is ready. The
messages of other keys could be consumed, but do not fit into the queue.
"""

from typing import final

from kvstore.queues.state.tasks.ledger.assignment import Ledger


@final
class StallDetector:
    """Detects the stalls of one consumer group. Call `poll` at a fixed interval while the group's queue is full.

    threshold: the group is stalled if fewer than this many messages are ready, and at least this many are blocked.
    """

    def __init__(self, ledger: Ledger, queue_name: str, *, threshold: int) -> None:
        self._ledger = ledger
        self._queue_name = queue_name
        self._threshold = threshold
        # The queue's length at the last poll, or None if there has been no poll since `restart`.
        self._previous_length: int | None = None
        self._drained_per_poll = 0  # how many messages left the queue in the interval before the last reported stall
        self._backoff_polls_left = 0

    def restart(self) -> None:
        """Begin a new measurement, because the queue has been refilled since the last poll."""
        self._previous_length = None

    def poll(self, queue_length: int) -> bool:
        """Record the queue's length, and return whether the group is stalled."""
        previous_length = self._previous_length
        self._previous_length = queue_length
        if self.is_backing_off:
            self._backoff_polls_left -= 1

        if previous_length is None or previous_length == 0:
            return False  # the consumers have not yet had a whole interval with messages
        if self.is_backing_off or not self._are_consumers_starved():
            return False
        self._drained_per_poll = previous_length - queue_length
        return True

    def _are_consumers_starved(self) -> bool:
        queue = self._ledger.queues.get(self._queue_name)
        if queue is None or not queue.worker_count or queue.row.paused:
            return False
        few_are_ready = queue.row.waiting < self._threshold
        many_are_blocked = queue.row.behind >= self._threshold
        return few_are_ready and many_are_blocked

    # How bad the last reported stall is

    @property
    def is_barely_draining(self) -> bool:
        return self._drained_per_poll < self._threshold

    def is_busy_key(self, queued_messages: int) -> bool:
        """Whether a key's queued messages reach both the threshold and the number that the group finishes per poll."""
        return queued_messages >= self._threshold and queued_messages >= self._drained_per_poll

    # During a backoff, no stall is reported.

    @property
    def is_backing_off(self) -> bool:
        return self._backoff_polls_left > 0

    def start_backoff(self, polls: int) -> None:
        self._backoff_polls_left = polls

    def end_backoff(self) -> None:
        self._backoff_polls_left = 0
