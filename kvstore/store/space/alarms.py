"""Alarms: lists the active ones, and raises new ones.

`active` reflects the entries that this member has applied. The metrics show that list, and Status, /health and
/readyz the alarms that affect this member.
"""

import asyncio
from collections.abc import Callable
from typing import Final, final

import structlog

from kvstore.common import levels
from kvstore.common.reserved import COMPARISON
from kvstore.errors import Code, KvError
from kvstore.pb.rpc_pb2 import AlarmMember, AlarmRequest, AlarmResponse, AlarmType
from kvstore.store.replica import Replica
from kvstore.store.requests.proposal import Proposal
from kvstore.store.state.applier import Result
from kvstore.store.state.cluster.alarms import check_alarm, isolated_members, of_type, read_alarms
from kvstore.store.state.command import Op

log = structlog.get_logger(__name__)

# A client can raise alarms for any member id, and each change rereads all alarms, so their number is capped.
ALARMS_MAX: Final = 1000


@final
class Alarms:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        # The callbacks waiting for each pending alarm, keyed by (member, type).
        self._raising: dict[tuple[int, int], list[Callable[[], None]]] = {}
        self._postponed: set[tuple[int, AlarmType.ValueType]] = set()  # alarms to raise at the floor
        self.active: list[AlarmMember] = read_alarms(replica.store)  # sorted by type, then by member
        self.isolated: set[int] = set()  # the members that a comparison has found to be wrong, or 0 for unknown ones
        self.is_isolated = asyncio.Event()  # set while this member is one of them
        self._read_isolated()

    @property
    def affecting(self) -> list[AlarmMember]:
        """The active alarms that make this member refuse requests."""
        others = self.isolated - {self._replica.member_id}
        return [alarm for alarm in self.active if alarm.alarm != AlarmType.CORRUPT or alarm.memberID not in others]

    def _read_isolated(self) -> None:
        self.isolated = isolated_members(self._replica.store)
        if self._replica.member_id in self.isolated:
            self.is_isolated.set()
        else:
            self.is_isolated.clear()

    def refresh(self) -> None:
        """Reread the alarms. Call it when they or the feature level may have changed."""
        before = self.active
        self.active = read_alarms(self._replica.store)
        self._read_isolated()
        for alarm in self.active:
            if alarm not in before:
                log.warning("alarm", type=name_of(alarm), member=f"{alarm.memberID:x}")
        for alarm in before:
            if alarm not in self.active:
                log.info("alarm disarmed", type=name_of(alarm), member=f"{alarm.memberID:x}")

        if self._postponed and self._replica.store.feature_level >= levels.FLOOR:
            postponed = self._postponed
            self._postponed = set()
            for member, kind in sorted(postponed):
                self.raise_alarm(kind, member)

    async def answer(self, request: AlarmRequest) -> AlarmResponse:
        """Serve the Alarm RPC, and return the response without its header. Raises KvError."""
        check_alarm(request)
        if request.action == AlarmRequest.GET:
            await self._replica.linearizable()
            return AlarmResponse(alarms=of_type(self.active, request.alarm))

        is_new = AlarmMember(memberID=request.memberID, alarm=request.alarm) not in self.active
        if request.action == AlarmRequest.ACTIVATE and is_new and len(self.active) >= ALARMS_MAX:
            raise KvError(Code.RESOURCE_EXHAUSTED, f"kvstore: {ALARMS_MAX} alarms are active; disarm some first")
        result = await self._replica.propose_one(Op.ALARM, request.SerializeToString())
        return AlarmResponse.FromString(result.body)

    def raise_alarm(self, kind: AlarmType.ValueType, member: int, done: Callable[[], None] = lambda: None) -> None:
        """Raise an alarm unless it is active already.

        `done` is called when the alarm is active or raising it has failed. A failure is not retried until the problem
        is detected again. A member proposes nothing below the floor (store/levels/floor.py), so there the alarm is
        postponed and `done` is called at once.
        """
        if self._replica.store.feature_level < levels.FLOOR:
            self._postponed.add((member, kind))
            done()
            return
        if AlarmMember(memberID=member, alarm=kind) in self.active:
            done()
            return

        waiting = self._raising.get((member, kind))
        if waiting is not None:
            waiting.append(done)
            return
        self._raising[member, kind] = [done]

        def ended(result: Result) -> None:
            if isinstance(result, KvError):
                log.warning("could not raise an alarm", type=AlarmType.Name(kind), reason=result.message)
            for callback in self._raising.pop((member, kind)):
                callback()

        request = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=member, alarm=kind)
        request_id = COMPARISON if kind == AlarmType.CORRUPT else ""
        self._replica.propose([Proposal(Op.ALARM, request.SerializeToString(), ended, request_id=request_id)])

    async def disarm_corrupt(self, member: int) -> None:
        """Disarm a member's CORRUPT alarm. Raises KvError."""
        await self.answer(AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=member, alarm=AlarmType.CORRUPT))


def name_of(alarm: AlarmMember) -> str:
    """Return the name of the alarm's type (NOSPACE or CORRUPT), or its number if this release does not know it."""
    return AlarmType.Name(alarm.alarm) if alarm.alarm in AlarmType.values() else str(alarm.alarm)


def text_of(alarm: AlarmMember) -> str:
    """Format the alarm for Status.errors, in protobuf's text format as Go writes it, with a trailing space."""
    member = f"memberID:{alarm.memberID} " if alarm.memberID else ""
    return f"{member}alarm:{name_of(alarm)} "
