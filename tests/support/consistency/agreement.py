"""Checks that all members agree at the end of a run, and that their logs have no unexpected errors."""

import json
import re
from itertools import pairwise

from kvstore.pb import auth_pb2, history_pb2, history_pb2_grpc, kv_pb2, rpc_pb2, rpc_pb2_grpc
from tests.support.cluster import Cluster, Member
from tests.support.consistency.checkers import Truth
from tests.support.waiting import wait_for

EVERYTHING = b"\0"

# Matches the start of a JSON log record. It cannot match inside a record, where the quotes would be escaped.
_BEGINNING = re.compile(r'(?=\{"level": ")')
_LEVEL = re.compile(r'\{"level": "(\w+)"')


def changes_of(member: Member) -> list[kv_pb2.Event]:
    stub = history_pb2_grpc.HistoryStub(member.channel)
    request = history_pb2.ReadHistoryRequest(key=EVERYTHING, range_end=EVERYTHING)
    return [change.event for answer in stub.Read(request, timeout=60) for change in answer.changes]


def check_members(cluster: Cluster) -> Truth:
    """Assert that all members have the same history and hash, and return that history.

    The history must not have been pruned.
    """
    events, compact_revision = common_history(cluster)
    truth = Truth(events)
    truth.compact_revision = compact_revision
    return truth


def common_history(cluster: Cluster) -> tuple[list[kv_pb2.Event], int]:
    """Return the retained changes and the compact revision, and assert that all members agree on them."""

    def hashes() -> set[tuple[int, int, int]]:
        found = set()
        for member in cluster.members:
            answer = rpc_pb2_grpc.MaintenanceStub(member.channel).HashKV(rpc_pb2.HashKVRequest(), timeout=30)
            found.add((answer.hash, answer.hash_revision, answer.compact_revision))
        return found

    def first_revisions() -> set[int]:
        stubs = [history_pb2_grpc.HistoryStub(member.channel) for member in cluster.members]
        return {stub.Budget(history_pb2.HistoryBudgetRequest(), timeout=30).first_revision for stub in stubs}

    def same_index() -> bool:
        return len({status and status.raftAppliedIndex for status in map(Member.status, cluster.members)}) == 1

    def histories() -> list[list[kv_pb2.Event]] | None:
        """Return each member's history, or None if a write arrived meanwhile or has not reached all members yet."""
        before = hashes()
        firsts = first_revisions()
        found = [changes_of(member) for member in cluster.members]
        return found if len(before) == len(firsts) == 1 and (hashes(), first_revisions()) == (before, firsts) else None

    wait_for(same_index, "equal applied indexes")
    found = wait_for(histories, "equal hashes, before and after the histories are read")
    for one, other in pairwise(found):
        assert one == other, f"members tell different histories: {_first_difference(one, other)}"
    return found[0], max(compacted for _, _, compacted in hashes())


def fill_tables(member: Member) -> None:
    """Create a user with a role, so that the auth tables have content to compare."""
    auth = rpc_pb2_grpc.AuthStub(member.channel)
    permission = auth_pb2.Permission(permType=auth_pb2.Permission.READ, key=EVERYTHING, range_end=EVERYTHING)
    auth.RoleAdd(rpc_pb2.AuthRoleAddRequest(name="reader"), timeout=30)
    auth.RoleGrantPermission(rpc_pb2.AuthRoleGrantPermissionRequest(name="reader", perm=permission), timeout=30)
    auth.UserAdd(rpc_pb2.AuthUserAddRequest(name="somebody", password="a password"), timeout=30)
    auth.UserGrantRole(rpc_pb2.AuthUserGrantRoleRequest(user="somebody", role="reader"), timeout=30)


def tables_of(member: Member) -> dict[str, object]:
    """Return the member's local view of the tables that HashKV does not cover."""
    auth = rpc_pb2_grpc.AuthStub(member.channel)
    cluster = rpc_pb2_grpc.ClusterStub(member.channel)
    members = cluster.MemberList(rpc_pb2.MemberListRequest(linearizable=False), timeout=30).members
    leases = rpc_pb2_grpc.LeaseStub(member.channel).LeaseLeases(rpc_pb2.LeaseLeasesRequest(), timeout=30).leases
    alarms = rpc_pb2_grpc.MaintenanceStub(member.channel).Alarm(rpc_pb2.AlarmRequest(), timeout=30).alarms
    status = auth.AuthStatus(rpc_pb2.AuthStatusRequest(), timeout=30)
    users = [
        rpc_pb2.AuthUserGetRequest(name=name) for name in auth.UserList(rpc_pb2.AuthUserListRequest(), timeout=30).users
    ]
    roles = [
        rpc_pb2.AuthRoleGetRequest(role=name) for name in auth.RoleList(rpc_pb2.AuthRoleListRequest(), timeout=30).roles
    ]
    return {
        "members": sorted(str(one) for one in members),
        "leases": sorted(one.ID for one in leases),
        "alarms": sorted(str(one) for one in alarms),
        "auth": (status.enabled, status.authRevision),
        "users": {one.name: sorted(auth.UserGet(one, timeout=30).roles) for one in users},
        "roles": {one.role: sorted(str(perm) for perm in auth.RoleGet(one, timeout=30).perm) for one in roles},
    }


def check_tables(cluster: Cluster) -> list[str]:
    """Return the differences between the members' views of members, leases, alarms, users and roles."""
    found: dict[str, dict[str, object]] = {}

    def same() -> bool:
        found.update({member.name: tables_of(member) for member in cluster.members})
        return all(one == other for one, other in pairwise(found.values()))

    try:
        wait_for(same, "equal tables")
    except AssertionError:
        return [
            f"{table}: {one} has {found[one][table]}, {other} has {found[other][table]}"
            for one, other in pairwise(found)
            for table in found[one]
            if found[one][table] != found[other][table]
        ]
    return []


def _first_difference(one: list[kv_pb2.Event], other: list[kv_pb2.Event]) -> str:
    pairs = zip(one, other, strict=False)
    different = next((f"{left} and {right}" for left, right in pairs if left != right), None)
    return different or f"{len(one)} changes and {len(other)}, of which one goes on"


def check_log(member: Member) -> None:
    """Assert that the member has logged no unexpected error in any of its runs."""
    for line in member.log_path.read_text(errors="replace").splitlines():
        # SIGKILL can cut a line short. The restarted process then appends its first record to that partial line.
        parts = [part for part in _BEGINNING.split(line) if part] or [line]
        for part in parts:
            if not any(text in part for text in member.expected):
                found = _LEVEL.match(part)
                level = found[1] if found else "not of the logger"
                assert level in {"debug", "info", "warning"}, f"{member.name}: {line}"
                if part == parts[-1]:
                    json.loads(part)  # the last record of a line must be complete
