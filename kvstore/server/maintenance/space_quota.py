"""This member's space quota. When its store is full, it raises the NOSPACE alarm, which all members obey.

The quota counts the size of the tasks, and the size of the keys as mvcc/live.py defines it. Old revisions that this
member is about to compact by itself (reclaim.py) do not count. The stored receipts of idempotency keys count for at
most a sixteenth of the quota, because they expire by themselves and no delete could free them if they filled the store.

The quota is a setting and may differ between members, so the applier does not use it. The applier refuses writes while
the alarm is active, and the alarm goes through the log (state/cluster/alarms.py). Requests are also refused here,
before they are proposed, so that they fail early and the alarm is already active when the first client sees the error.

For each list of calls, services read only the attribute `tight`, which is true when a single request could exceed the
quota. Only then do they compute the cost of each request.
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
from kvstore.state.space_cost import PUT_OVERHEAD

DEFAULT_BYTES: Final = 2 << 30
# Subscribers may write their progress beyond the quota, until the store reaches this multiple of the quota.
DRAINING_SHARE: Final = 2
HIGH_SHARE: Final = 0.8  # reclaiming starts when the store reaches this share of the quota
SLACK_PARTS: Final = 16  # amounts below 1/SLACK_PARTS of the quota are not worth reclaiming
Message = TypeVar("Message")
Calls = list[tuple[Call, Message]]


@final
class Quota:
    def __init__(self, replica: Replica, alarms: Alarms) -> None:
        self._replica = replica
        self._alarms = alarms
        self.flag = replica.config.quota_backend_bytes or DEFAULT_BYTES  # the quota in bytes; negative: no quota
        self.slack = self.flag // SLACK_PARTS
        self._reclaims = replica.config.auto_compaction_at_quota and self.flag > 0
        self.high = asyncio.Event()  # wakes reclaim.py after a batch that leaves the store nearly full
        self._used = self._counted_bytes()
        self._margin = replica.config.max_request_bytes + PUT_OVERHEAD
        self.tight = self._is_tight()
        self._alarm = AlarmMember(memberID=replica.member_id, alarm=AlarmType.NOSPACE)
        # True while this member's NOSPACE alarm is due to a full store. Only then does reclaim.py disarm the alarm.
        self.was_full = False
        self._note_alarm(self.is_high)

    @property
    def stored_bytes(self) -> int:
        return self._replica.store.live.total + self._replica.store.task_bytes + self._receipt_bytes()

    @property
    def can_drain(self) -> bool:
        """Whether ordered subscribers may still write their progress and dead letters (see DRAINING_SHARE)."""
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
        # Also check the alarm if the store is nearly full (`tight`), since log replay at a restart can activate it.
        if self.was_full or self.tight:
            self._note_alarm(self.tight and self.is_high)
        # A member with a larger quota may admit writes that exceed ours, so raise the alarm here as well. The size must
        # have grown, so that a disarmed alarm stays off until the next write.
        if self.tight and before < self._used >= self.flag:
            self._raise(lambda: None)

    def admit(self, calls: Calls[Message], cost: Callable[[Message], int]) -> Calls[Message]:
        """Return the calls that fit into the quota. For the others, raise the alarm and then refuse them.

        While the alarm is active, a call with an idempotency key is let through, since it may be a retry of a
        successful write. If it is not, the applier refuses it.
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
        is_full = self.is_high  # read it now: space may be reclaimed before the alarm becomes active

        def raised() -> None:
            self._note_alarm(is_full)
            done()

        self._alarms.raise_alarm(AlarmType.NOSPACE, self._replica.member_id, raised)
