"""The cluster version in the state, and the target of a downgrade.

    c version   -> "3.6.0"    the lowest version of all members, decided by the leader
    c downgrade -> "3.5.0"    the target version, while a downgrade is under way

A new type of request is proposed only when the cluster version says that all members know it. So this version never
decreases, except by a downgrade that an operator has asked for. Rules and texts are etcd's (server/etcdserver/version).
"""

import re
from collections.abc import Callable
from typing import Final, NamedTuple

from kvstore import errors
from kvstore.pb.command_pb2 import ClusterVersion
from kvstore.pb.rpc_pb2 import DowngradeRequest, DowngradeResponse
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.txn.txn import AppliedResult

_VERSION_ROW: Final = schema.CLUSTER + b"version"
_TARGET_ROW: Final = schema.CLUSTER + b"downgrade"

# The versions that Go's semver accepts. As in etcd, the patch number may be omitted if there is no suffix.
# Examples: "3.6", "3.6.0", "3.6.0-rc.1+build5".
_SEMVER: Final = re.compile(r"([0-9]{1,18})\.([0-9]{1,18})(?:\.[0-9]{1,18}(?:-[0-9A-Za-z.-]*)?(?:\+[0-9A-Za-z.-]*)?)?")

Minor = tuple[int, int]  # a version as (major, minor)


class Versions(NamedTuple):
    """The cluster version and the downgrade target, as (major, minor). Each is None if it is not set."""

    cluster: Minor | None = None
    target: Minor | None = None


def parse_minor(text: str) -> Minor | None:
    """Major and minor of a version, or None if the text is not a version."""
    match = _SEMVER.fullmatch(text)
    if match is None:
        return None
    return int(match[1]), int(match[2])


def short(version: Minor) -> str:
    major, minor = version
    return f"{major}.{minor}"


def long(version: Minor) -> str:
    return f"{short(version)}.0"


def read_versions(get: Callable[[bytes], bytes | None]) -> Versions:
    cluster = get(_VERSION_ROW) or b""
    target = get(_TARGET_ROW) or b""
    return Versions(parse_minor(cluster.decode()), parse_minor(target.decode()))


def check_downgrade(versions: Versions, request: DowngradeRequest) -> Minor | None:
    """Validate a downgrade request, and return its target version, or None for a cancellation. Raises KvError."""
    if request.action == DowngradeRequest.CANCEL:
        if versions.target is None:
            raise errors.NO_INFLIGHT_DOWNGRADE.fresh()
        return None
    if request.action not in (DowngradeRequest.VALIDATE, DowngradeRequest.ENABLE):
        raise errors.UNKNOWN_METHOD.fresh()

    target = parse_minor(request.version)
    cluster = versions.cluster
    if target is None:
        raise errors.WRONG_DOWNGRADE_FORMAT.fresh()
    if cluster is None:
        raise errors.CLUSTER_VERSION_UNAVAILABLE.fresh()
    major, minor = cluster
    if target != (major, minor - 1):
        raise errors.INVALID_DOWNGRADE_TARGET.fresh()
    if versions.target is not None:
        raise errors.DOWNGRADE_IN_PROCESS.fresh()
    return target


def downgrade_body(versions: Versions) -> bytes:
    """An encoded DowngradeResponse without its header."""
    version = short(versions.cluster) if versions.cluster else ""
    return DowngradeResponse(version=version).SerializeToString()


def apply_downgrade(group: WriteGroup, request: DowngradeRequest) -> AppliedResult:
    """Apply a downgrade request. Raises KvError before it changes anything."""
    versions = read_versions(group.get_cluster_row)
    target = check_downgrade(versions, request)
    if request.action == DowngradeRequest.CANCEL:
        group.delete_cluster_row(_TARGET_ROW)
    elif request.action == DowngradeRequest.ENABLE and target is not None:
        group.put_cluster_row(_TARGET_ROW, long(target).encode())
    return AppliedResult(group.current_revision, downgrade_body(versions))


def may_become(versions: Versions, version: Minor) -> bool:
    """Whether the cluster version may change to `version`: only upwards, or to the target of a downgrade.

    Apply repeats this check, since the leader may have proposed the change from an outdated state.
    """
    if versions.target is not None:
        return version == versions.target and version != versions.cluster
    return versions.cluster is None or version > versions.cluster


def apply_cluster_version(group: WriteGroup, request: ClusterVersion) -> AppliedResult:
    version = parse_minor(request.version)
    if version is not None and may_become(read_versions(group.get_cluster_row), version):
        group.put_cluster_row(_VERSION_ROW, long(version).encode())
    return AppliedResult(group.current_revision, b"")
