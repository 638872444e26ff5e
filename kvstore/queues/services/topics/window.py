"""The window of a consumer group, which limits how many messages are in the group's queue.

Messages with the same key are delivered one at a time, and those that wait behind an earlier one are *blocked*. Blocked
messages are of no use to an idle consumer, so the dispatcher has two ways to exempt them from the limit:

- It *defers* a slow key, which means that it dispatches that key separately. If a window of 1,000 is full, and 900 of
  its messages have the deferred key, there is room for 900 more.
- It *grows* the window, which exempts the blocked messages of any key, up to an allowance.
"""

from typing import final

from kvstore.queues.state.tasks.ledger.assignment import Ledger


def queue_length(ledger: Ledger, queue_name: str) -> int:
    """Return the number of unfinished messages in a queue."""
    queue = ledger.queues.get(queue_name)
    return 0 if queue is None else queue.unfinished_count


@final
class Window:
    def __init__(self, ledger: Ledger, queue_name: str, *, size: int, exempt_max: int) -> None:
        self._ledger = ledger
        self._queue_name = queue_name
        self._size = size
        self._exempt_max = exempt_max
        self._blocked_allowance = 0  # how many blocked messages are exempt because the window has grown

    def room(self, deferred_messages: int) -> int:
        """Return how many more messages fit. The result is negative if the queue is over the limit."""
        exempt = deferred_messages
        if self._blocked_allowance > 0:
            # The two exemptions are not added, because the messages of deferred keys are mostly blocked ones too.
            allowed_blocked = min(self._blocked_allowance, self._blocked_messages())
            exempt = max(exempt, allowed_blocked)
        return self._size + min(exempt, self._exempt_max) - queue_length(self._ledger, self._queue_name)

    def grow(self) -> None:
        """Exempt twice as many messages as are blocked now. By doubling, even a long backlog needs only a few steps."""
        self._blocked_allowance = 2 * self._blocked_messages()

    def shrink(self) -> None:
        """Reduce the allowance to twice the number of messages that are blocked now, if it is higher than that."""
        self._blocked_allowance = min(self._blocked_allowance, 2 * self._blocked_messages())

    def _blocked_messages(self) -> int:
        queue = self._ledger.queues.get(self._queue_name)
        return 0 if queue is None else queue.row.behind
