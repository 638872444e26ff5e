"""This member's space quota. When its store is full, it raises the NOSPACE alarm, which all members obey.

The store's size is that of the current keys, their old revisions, the tasks, and the receipts of idempotency keys.
If the member reclaims space by itself (--auto-compaction-at-quota), only the current keys and the tasks count against
the quota, since the rest goes away without help.

The quota is a setting and may differ between members, so the applier does not use it. The applier refuses writes while
the alarm is active, and the alarm goes through the log (state/cluster/alarms.py). Requests are also refused here,
before they are proposed, so that they fail early and the alarm is already active when the first client sees the error.

An alarm does not say who has raised it. So a member notes in its data directory the alarms during which its store was
nearly full, and disarms these once there is room, even if they name a member that is down. An alarm that an operator
has raised on a half-empty store is left to the operator.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, final

from kvstore.common.fsync import replace_durably
from kvstore.common.idempotency import IDEMPOTENCY_KEY
from kvstore.errors import NO_SPACE
from kvstore.pb.rpc_pb2 import AlarmMember, AlarmRequest, AlarmType
from kvstore.rpc.server.base import Call
from kvstore.store.data.layout import FULL_STORE_FILE
from kvstore.store.membership.own_limits import DEFAULT_BYTES
from kvstore.store.replica import Replica
from kvstore.store.requests.own_requests import WAITING_BYTES_MAX
from kvstore.store.space.alarms import Alarms
from kvstore.store.space.fullness import CROWDED_SHARE, HIGH_SHARE, slack_bytes
from kvstore.store.state.command import Op
from kvstore.store.state.space_cost import PUT_OVERHEAD

# Subscribers may write their progress beyond the quota, until the store reaches this multiple of the quota.
DRAINING_FACTOR: Final = 2
type Calls[Message] = list[tuple[Call, Message]]


@final
class Quota:
    """Tracks the size of this member's store, raises its NOSPACE alarm, and disarms those of a full store."""

    def __init__(self, replica: Replica, alarms: Alarms) -> None:
        self._replica = replica
        self._alarms = alarms
        self.limit_bytes = replica.config.quota_backend_bytes or DEFAULT_BYTES  # negative if there is no quota
        self.reclaims = replica.config.auto_compaction_at_quota and self.limit_bytes > 0  # frees space by itself
        self._receipt_bytes_max = max(slack_bytes(self.limit_bytes), 0)  # 0 without a quota
        self._request_bytes_max = replica.config.max_request_bytes + PUT_OVERHEAD

        self.used_bytes = self._measure_used_bytes()  # as of the last applied batch
        self.in_flight_bytes = 0  # what the reserve has admitted for queues and topics, and has no result yet
        self.tight = self._could_one_request_fill()  # nearly full; only then must calls pass through `admit`

        self._own_alarm = AlarmMember(memberID=replica.member_id, alarm=AlarmType.NOSPACE)
        self._notes_path = replica.config.data_dir / FULL_STORE_FILE
        self._noted = self._read_notes() if self.reclaims else set()  # the member ids of the noted alarms
        self._note_alarms_if_full()

    # Sizes

    @property
    def flag(self) -> int:
        """The same as `limit_bytes`. Services and metrics read --quota-backend-bytes under this name."""
        return self.limit_bytes

    @flag.setter
    def flag(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes

    @property
    def stored_bytes(self) -> int:
        """The whole size: current keys, old revisions that are not compacted, tasks and receipts."""
        key_and_revision_bytes = self._replica.store.live.total
        return key_and_revision_bytes + self._replica.store.task_bytes + self.receipt_bytes

    @property
    def receipt_bytes(self) -> int:
        """The size of the receipts. It is capped, because they expire by themselves and no delete could free them."""
        return min(self._replica.store.receipt_bytes, self._receipt_bytes_max)

    @property
    def can_drain(self) -> bool:
        """Whether ordered subscribers may still write their progress and dead letters (see DRAINING_FACTOR)."""
        return not self.tight or self.stored_bytes < DRAINING_FACTOR * self.limit_bytes

    @property
    def needs_reclaiming(self) -> bool:
        """Whether the store is so full that this member reclaims space (retention.py)."""
        return self.reclaims and self.stored_bytes >= HIGH_SHARE * self.limit_bytes

    def _measure_used_bytes(self) -> int:
        """Return the size that counts against the quota. If this member reclaims, that is current keys and tasks."""
        if not self.reclaims:
            return self.stored_bytes - self.receipt_bytes  # an idempotency key must not cause a refusal
        store = self._replica.store
        current_key_bytes = store.live.keys
        return current_key_bytes + store.task_bytes

    def _could_one_request_fill(self) -> bool:
        if self.limit_bytes <= 0:
            return False  # the store has no quota
        return self.used_bytes + self._request_bytes_max >= self.limit_bytes

    # Enforcing the quota

    def fits(self, size: int, share: float) -> bool:
        """Whether the store stays within this share of its quota with `size` more bytes."""
        return self.limit_bytes <= 0 or self.used_bytes + self.in_flight_bytes + size <= share * self.limit_bytes

    def is_crowded(self, added: int) -> bool:
        return not self.fits(added, CROWDED_SHARE)

    def may_refuse_producers(self) -> bool:
        """Whether the waiting requests could crowd the store, or a topic is full. Only then is the reserve asked."""
        return not self.fits(WAITING_BYTES_MAX, CROWDED_SHARE) or bool(self._replica.store.history.backlogged)

    def applied(self) -> None:
        """Update the used size after a batch has been applied, and raise the alarm if it has grown beyond the quota."""
        before = self.used_bytes
        self.used_bytes = self._measure_used_bytes()
        self.tight = self._could_one_request_fill()
        if not self.tight:
            return

        self._note_alarms_if_full()

        # A member with a larger quota may admit writes that exceed ours, so raise the alarm here as well. The size must
        # have grown, so that a disarmed alarm stays off until the next write.
        has_grown = self.used_bytes > before
        if has_grown and self.used_bytes >= self.limit_bytes:
            self._raise_alarm(done=lambda: None)

    def admit[Message](self, calls: Calls[Message], cost: Callable[[Message], int]) -> Calls[Message]:
        """Return the calls that fit into the quota. For the others, raise the alarm and then refuse them.

        While the alarm is active, a call with an idempotency key is let through, since it may be a retry of a
        successful write. If it is not, the applier refuses it.
        """
        admitted = []
        is_alarm_active = self._own_alarm in self._alarms.active
        for call, request in calls:
            size = cost(request)
            fits = size <= 0 or self.used_bytes + size < self.limit_bytes
            if fits or (is_alarm_active and call.text(IDEMPOTENCY_KEY)):
                admitted.append((call, request))
            else:
                self._raise_alarm(done=partial(call.fail, NO_SPACE))
        return admitted

    # The alarm

    @property
    def has_alarm(self) -> bool:
        """Whether any member's NOSPACE alarm is active."""
        return bool(self._alarmed_members())

    @property
    def has_full_store_alarm(self) -> bool:
        """Whether an alarm is active that this member will disarm once there is room."""
        return not self._noted.isdisjoint(self._alarmed_members())

    def _alarmed_members(self) -> set[int]:
        return {alarm.memberID for alarm in self._alarms.active if alarm.alarm == AlarmType.NOSPACE}

    async def disarm_if_freed(self) -> None:
        """Disarm the noted alarms, if there is room again. Raises KvError."""
        if not self._noted or self.needs_reclaiming:
            return
        await self._replica.linearizable()  # after a restart, the store may be as it was before it filled up
        for member in sorted(self._noted):
            # This member's own alarm may still be on its way to the log.
            may_be_active = member == self._replica.member_id or member in self._alarmed_members()
            if may_be_active and not self.needs_reclaiming:
                request = AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=member, alarm=AlarmType.NOSPACE)
                await self._replica.propose_one(Op.ALARM, request.SerializeToString())
        if not self.needs_reclaiming:
            self._set_notes(self._noted & self._alarmed_members())

    def _raise_alarm(self, done: Callable[[], None]) -> None:
        own_id = self._replica.member_id
        if self.needs_reclaiming:  # note it first, since space may be reclaimed before the alarm becomes active
            self._set_notes(self._noted | {own_id})
        self._alarms.raise_alarm(AlarmType.NOSPACE, own_id, done)

    def _note_alarms_if_full(self) -> None:
        if self._alarms.active and self.needs_reclaiming:
            self._set_notes(self._noted | self._alarmed_members())

    def _read_notes(self) -> set[int]:
        try:
            return {int(member, 16) for member in self._notes_path.read_text(encoding="utf-8").split()}
        except OSError, ValueError:
            return set()

    def _set_notes(self, members: set[int]) -> None:
        if members == self._noted:
            return
        self._noted = members
        with suppress(OSError):  # the disk may be full too, and only a restart needs the file
            replace_durably(self._notes_path, "".join(f"{member:x}\n" for member in sorted(members)))
