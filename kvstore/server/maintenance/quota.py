"""This member's space quota. When its store is full, it raises the NOSPACE alarm, which all members obey.

What counts is the size of the tasks, and that of the keys as mvcc/live.py defines it. Old revisions that this member is
about to compact by itself (reclaim.py) do not count. What is remembered for idempotency keys counts up to a
sixteenth of the quota: it goes away by itself, and no delete could free it if it filled the store.

The quota is a setting and may differ between members, so apply does not use it. Apply refuses writes because of the
alarm, which goes through the log (state/cluster/alarms.py). Requests are also refused here, before they are proposed,
so that they fail early and the alarm is already active when the first client sees the error.

Services read one attribute for each list of calls: `tight` is true when a single request could exceed the quota. Only
then do they compute the cost of each request.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, TypeVar, final

from kvstore.common.idempotency import IDEMPOTENCY_KEY
from kvstore.errors import NO_SPACE
from kvstore.pb.rpc_pb2 import AlarmMember, AlarmType
from kvstore.rpc.server.base import Call
from kvstore.server.maintenance.alarms import Alarms
from kvstore.server.replica import Replica
from kvstore.state.quota import PUT_OVERHEAD

DEFAULT_BYTES: Final = 2 << 30
DRAINING_SHARE: Final = 2  # times the quota, beyond which even the writes that drain a backlog are refused
HIGH_SHARE: Final = 0.8  # space is reclaimed from this share of the quota on
SLACK_PARTS: Final = 16  # less than the quota divided by this is not worth reclaiming
Message = TypeVar("Message")
Calls = list[tuple[Call, Message]]


@final
class Quota:
    def __init__(self, replica: Replica, alarms: Alarms) -> None:
        self._replica = replica
        self._alarms = alarms
        self.flag = replica.config.quota_backend_bytes or DEFAULT_BYTES  # negative: no quota
        self.slack = self.flag // SLACK_PARTS
        self._reclaims = replica.config.auto_compaction_at_quota and self.flag > 0
        self.high = asyncio.Event()  # set by each batch after which there is space to reclaim
        self._used = self._counted_bytes()
        self._margin = replica.config.max_request_bytes + PUT_OVERHEAD
        self.tight = self._is_tight()
        self._alarm = AlarmMember(memberID=replica.member_id, alarm=AlarmType.NOSPACE)
        # Whether this member's alarm is active because its store was full, so that reclaim.py may disarm it.
        self.was_full = False
        self._note_alarm(self.is_high)

    @property
    def stored_bytes(self) -> int:
        return self._replica.store.live.total + self._replica.store.task_bytes + self._receipt_bytes()

    @property
    def can_drain(self) -> bool:
        """Whether ordered subscribers may record their progress and dead letters, which they may in a full store."""
        return not self.tight or self.stored_bytes < DRAINING_SHARE * self.flag

    @property
    def is_high(self) -> bool:
        return self._reclaims and self.stored_bytes >= HIGH_SHARE * self.flag

    def _counted_bytes(self) -> int:
        store = self._replica.store
        keys = min(store.live.total, store.live.keys + self.slack) if self._reclaims else store.live.total
        return keys + store.task_bytes + self._receipt_bytes()

    def _receipt_bytes(self) -> int:
        return min(self._replica.store.receipt_bytes, max(self.slack, 0))

    def _is_tight(self) -> bool:
        return 0 < self.flag <= self._used + self._margin

    def _note_alarm(self, is_full: bool) -> None:
        self.was_full = (self.was_full or is_full) and self._alarm in self._alarms.active
        if self.was_full:
            self.high.set()

    def applied(self) -> None:
        """Update the used size after a batch has been applied, and raise the alarm if it has grown beyond the quota."""
        before, self._used = self._used, self._counted_bytes()
        if self.is_high:
            self.high.set()
        self.tight = self._is_tight()
        if self.was_full or self.tight:  # a member that has restarted may find its alarm in the log
            self._note_alarm(self.tight and self.is_high)
        # Needed although `admit` exists: clients may write through a member with a larger quota. Only growth raises the
        # alarm, so after an operator has disarmed it, it comes again with the next write and not at once.
        if self.tight and before < self._used >= self.flag:
            self._raise(lambda: None)

    def admit(self, calls: Calls[Message], cost: Callable[[Message], int]) -> Calls[Message]:
        """Return the calls that still fit when the quota is tight. The others are refused once the alarm is active.

        While it is active, a call with an idempotency key is left to apply, which refuses it unless it is a repeat.
        """
        fitting = []
        is_raised = self._alarm in self._alarms.active
        for call, request in calls:
            bytes_ = cost(request)
            if bytes_ and self._used + bytes_ >= self.flag and not (is_raised and call.text(IDEMPOTENCY_KEY)):
                self._raise(partial(call.fail, NO_SPACE))
            else:
                fitting.append((call, request))
        return fitting

    def _raise(self, done: Callable[[], None]) -> None:
        is_full = self.is_high  # by the time the alarm is active, space may have been reclaimed

        def raised() -> None:
            self._note_alarm(is_full)
            done()

        self._alarms.raise_alarm(AlarmType.NOSPACE, self._replica.member_id, raised)
