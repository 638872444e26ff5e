"""Alarms in the state, and which requests apply refuses while they are active.

    c alarm/ TYPE MEMBER -> "", or "isolates"

The member that finds a problem raises the alarm, and it stays active until it is disarmed by member and type.
It is part of the state, so all members refuse the same requests: with NOSPACE those that need space, with CORRUPT all
that change keys or leases. As in etcd, reads are still served, so that an operator can look at the data.

A CORRUPT alarm that a comparison has raised only *isolates*: apply refuses nothing, and the member that it names
refuses its own clients (operations/consistency/isolation.py). If it names no member, it stops nothing.
"""

from struct import Struct
from typing import Final, Protocol

from kvstore import errors
from kvstore.common import levels
from kvstore.common.reserved import COMPARISON, WORKER_LEASE
from kvstore.common.transactions import AnyTxn
from kvstore.errors import Code, KvError
from kvstore.pb.command_pb2 import Request
from kvstore.pb.rpc_pb2 import AlarmMember, AlarmRequest, AlarmResponse, AlarmType
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.space_cost import task_cost, txn_cost
from kvstore.store.state.txn.txn import AppliedResult

Raised = frozenset[int]  # the types of the active alarms that refuse requests

# etcd has no such error. It does not validate alarm requests, and an invalid request crashes all etcd members.
UNKNOWN_ALARM: Final = KvError(Code.INVALID_ARGUMENT, "etcdserver: unknown alarm type or action")

# Why an isolated member refuses clients. It follows "member NAME is".
ISOLATED: Final = "corrupt: its data differs from that of the majority; run `kvctl check --repair`"

_ROWS: Final = schema.CLUSTER + b"alarm/"
_ROWS_END: Final = schema.CLUSTER + b"alarm0"  # "0" is the byte after "/"
_ROW: Final = Struct(">iQ")  # the alarm's type and the member's id
_ISOLATES: Final = b"isolates"

_REFUSED_IF_CORRUPT: Final = frozenset(
    (
        "put",
        "delete_range",
        "txn",
        "compaction",
        "lease_grant",
        "lease_revoke",
        "task",
        "ack",
        "history",
        "keys",
        "keys_expiry",
    )
)


class Rows(Protocol):
    """A store, or the write group that is being applied."""

    def cluster_rows(self, low: bytes, high: bytes) -> list[tuple[bytes, bytes]]: ...


def read_alarms(rows: Rows) -> list[AlarmMember]:
    """All active alarms, by type and then by member."""
    return [_alarm_of(row) for row, _ in rows.cluster_rows(_ROWS, _ROWS_END)]


def cluster_wide_alarms(rows: Rows) -> list[AlarmMember]:
    """The active alarms that make all members refuse requests."""
    return [_alarm_of(row) for row, value in rows.cluster_rows(_ROWS, _ROWS_END) if value != _ISOLATES]


def isolated_members(rows: Rows) -> set[int]:
    """The members that a comparison has found to be wrong. The id 0 means that it could not tell which are."""
    return {_alarm_of(row).memberID for row, value in rows.cluster_rows(_ROWS, _ROWS_END) if value == _ISOLATES}


def drop_isolations(group: WriteGroup) -> None:
    """Disarm the alarms of comparisons. They are about one cluster's copies, and a new cluster may reuse the ids."""
    for member in sorted(isolated_members(group)):
        group.delete_cluster_row(alarm_row(AlarmMember(memberID=member, alarm=AlarmType.CORRUPT)))


def _alarm_of(row: bytes) -> AlarmMember:
    kind, member = _ROW.unpack_from(row, len(_ROWS))
    return AlarmMember(memberID=member, alarm=kind)


def alarm_row(alarm: AlarmMember) -> bytes:
    """The key of the alarm's row."""
    return _ROWS + _ROW.pack(alarm.alarm, alarm.memberID)


def raised(rows: Rows) -> Raised:
    return frozenset([alarm.alarm for alarm in cluster_wide_alarms(rows)])


def of_type(alarms: list[AlarmMember], kind: int) -> list[AlarmMember]:
    """The alarms of one type, or all of them for NONE."""
    return [alarm for alarm in alarms if kind in (AlarmType.NONE, alarm.alarm)]


def corrupt_members(rows: Rows) -> set[int]:
    """The members with a CORRUPT alarm. An alarm that names no member has the id 0."""
    return {alarm.memberID for alarm in of_type(read_alarms(rows), AlarmType.CORRUPT)}


def check_alarm(request: AlarmRequest) -> None:
    if request.action not in AlarmRequest.AlarmAction.values() or request.alarm not in AlarmType.values():
        raise UNKNOWN_ALARM.fresh()


def apply_alarm(group: WriteGroup, request: AlarmRequest, request_id: str) -> AppliedResult:
    """Apply an alarm request. The result's body is an AlarmResponse without its header."""
    check_alarm(request)
    if request.action == AlarmRequest.GET:
        alarms = of_type(read_alarms(group), request.alarm)
    else:
        isolates = request_id == COMPARISON and group.feature_level >= levels.WRONG_COPIES
        alarms = _change_alarm(group, request, isolates)
    return AppliedResult(group.current_revision, AlarmResponse(alarms=alarms).SerializeToString())


def _change_alarm(group: WriteGroup, request: AlarmRequest, isolates: bool) -> list[AlarmMember]:
    """Raise or disarm an alarm. Returns the alarms to list in the response."""
    if request.alarm == AlarmType.NONE:
        return []
    alarm = AlarmMember(memberID=request.memberID, alarm=request.alarm)
    row = alarm_row(alarm)
    is_active = group.get_cluster_row(row) is not None

    if request.action == AlarmRequest.ACTIVATE:
        if not is_active:
            group.put_cluster_row(row, _ISOLATES if isolates else b"")
        return [alarm]
    if is_active:
        group.delete_cluster_row(row)
        return [alarm]
    return []


def refusal(alarms: Raised, request: Request, txn: AnyTxn | None) -> KvError | None:
    """Return why the alarms refuse a request, or None. This never depends on a member's own quota."""
    op = request.WhichOneof("op")
    if AlarmType.CORRUPT in alarms and op in _REFUSED_IF_CORRUPT:
        return errors.CORRUPT
    if AlarmType.NOSPACE in alarms and _needs_space(request, txn):
        return errors.NO_SPACE
    return None


def _needs_space(request: Request, txn: AnyTxn | None) -> bool:
    if request.HasField("lease_grant"):
        # A worker gets its lease even if the store is full (from levels.DELIVERY on).
        return request.request_id != WORKER_LEASE
    if request.HasField("task"):
        return task_cost(request.task) > 0
    return txn_cost(txn) > 0
