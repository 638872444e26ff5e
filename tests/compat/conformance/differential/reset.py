"""Resets both servers to the same state, whatever the previous case left behind."""

import contextlib
from collections.abc import Callable
from typing import Any

import grpc

from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.v3election_pb2 import LeaderRequest
from tests.compat.conformance.differential.cases import Case
from tests.compat.conformance.differential.sides import LOST_SECONDS, UNANSWERED_SECONDS, Side, is_late, text
from tests.support.waiting import wait_for

SECTIONS = {  # each kind of leftover state, and the RPCs that can create it
    "auth": {"AuthEnable", "UserAdd", "RoleAdd"},
    "alarms": {"Alarm"},
    "downgrade": {"Downgrade"},
    "members": {"MemberAdd", "MemberUpdate"},
    "leases": {"LeaseGrant", "Lock", "Campaign"},
    "observers": {"Observe"},
}


class Reset:
    def __init__(self, etcd: Side, ours: Side) -> None:
        self._sides = (etcd, ours)
        self._left = set(SECTIONS)  # the initial state is unknown, so clean everything

    def run(self, case: Case) -> int:
        """Leave both servers with one key, at the same revision and compacted up to it. Return that revision."""
        for side in self._sides:
            for section in SECTIONS:  # clear alarms early, because they block puts
                if section in self._left:
                    _clean(section, side)
        calls = {step.call for step in case}
        self._left = {section for section, leavers in SECTIONS.items() if leavers & calls}
        return self._revisions()

    def _revisions(self) -> int:
        everything = pb.DeleteRangeRequest(key=b"\0", range_end=b"\0")
        for side in self._sides:
            side.ask("DeleteRange", everything)
        revisions = {side: side.revision() for side in self._sides}
        target = max(revisions.values()) + 3
        for side, revision in revisions.items():
            for _ in range(target - revision - 2):
                side.ask("Put", pb.PutRequest(key=b"a"))
            side.ask("DeleteRange", everything)
            # The base revision must not be a delete: see etcd#19179 in known.py
            side.ask("Put", pb.PutRequest(key=b"base"))
            side.ask("Compact", pb.CompactionRequest(revision=target))
        return target


def _clean(section: str, side: Side) -> None:
    try:
        _CLEANERS[section](side)
    except grpc.RpcError as error:
        if error.code() != grpc.StatusCode.UNIMPLEMENTED:
            raise


def _auth(side: Side) -> None:
    side.sign_in()
    if side.admin:
        side.ask("AuthDisable", pb.AuthDisableRequest())
        side.admin = ()
    for user in side.ask("UserList", pb.AuthUserListRequest()).users:
        side.ask("UserDelete", pb.AuthUserDeleteRequest(name=user))
    for role in side.ask("RoleList", pb.AuthRoleListRequest()).roles:
        side.ask("RoleDelete", pb.AuthRoleDeleteRequest(role=role))


def _alarms(side: Side) -> None:
    for alarm in side.ask("Alarm", pb.AlarmRequest()).alarms:
        off = pb.AlarmRequest.AlarmAction.DEACTIVATE
        side.ask("Alarm", pb.AlarmRequest(action=off, memberID=alarm.memberID, alarm=alarm.alarm))


def _downgrade(side: Side) -> None:
    if side.is_downgrading():
        with contextlib.suppress(grpc.RpcError):  # etcd does not respond
            side.ask("Downgrade", pb.DowngradeRequest(action="CANCEL"), seconds=UNANSWERED_SECONDS)
        wait_for(lambda: not side.is_downgrading(), f"{side.name} ends a downgrade")


def _members(side: Side) -> None:
    own = side.ask("Status", pb.StatusRequest()).header.member_id
    for member in side.ask("MemberList", pb.MemberListRequest()).members:
        if not member.name and own != member.ID:
            _remove(side, member.ID)


def _remove(side: Side, member: int) -> None:
    try:
        side.ask("MemberRemove", pb.MemberRemoveRequest(ID=member), seconds=LOST_SECONDS)
    except grpc.RpcError as error:
        if not is_late(text(error)):
            raise
        side.ask("MemberRemove", pb.MemberRemoveRequest(ID=member))


def _leases(side: Side) -> None:
    for lease in side.ask("LeaseLeases", pb.LeaseLeasesRequest()).leases:
        try:
            side.ask("LeaseRevoke", pb.LeaseRevokeRequest(ID=lease.ID))
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.NOT_FOUND:  # NOT_FOUND means that the lease has expired
                raise


def _observers(side: Side) -> None:
    """Close etcd's internal watch stream, which all observers share, and which keeps the user who has opened it.

    It can stay open if its last observer is cancelled before its watch exists. This observer has received an event.
    """
    leader = pb.PutRequest(key=b"reset/1")
    side.ask("Put", leader)
    responses = side.ask("Observe", LeaderRequest(name=b"reset"))
    next(responses)
    side.ask("Put", leader)
    next(responses, None)  # etcd ends this call if the internal stream is already closing
    responses.cancel()


_CLEANERS: dict[str, Callable[[Any], None]] = {
    "auth": _auth,
    "alarms": _alarms,
    "downgrade": _downgrade,
    "members": _members,
    "leases": _leases,
    "observers": _observers,
}
