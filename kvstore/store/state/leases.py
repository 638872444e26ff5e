"""Applies the grants, revocations and checkpoints of leases.

Apply does not know the time: a lease exists from its grant to its revocation. The leader's lessor proposes expiries and
checkpoints. Each proposal carries the term in which the lessor read its clock, and takes effect only in an entry of
that term. Without this rule, a stalled and deposed leader could forward revocations to the new leader, and so revoke
leases that the new leader has kept alive (etcd#15247).
"""

from hashlib import blake2b
from struct import Struct
from typing import Final

from kvstore import errors
from kvstore.pb.command_pb2 import LeaseCheckpoints, Request
from kvstore.pb.rpc_pb2 import LeaseGrantResponse
from kvstore.store.state.checks import LEASE_TTL_MAX
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.txn.txn import AppliedResult

_IDENTITY: Final = Struct(">QQQQ")  # the member, boot, sequence and attempt that are hashed into a lease id


def apply_grant(group: WriteGroup, request: Request) -> AppliedResult | errors.KvError:
    grant = request.lease_grant
    if grant.TTL > LEASE_TTL_MAX:
        return errors.LEASE_TTL_TOO_LARGE
    lease = grant.ID or _unused_lease_id(group, request)
    if group.has_lease(lease):
        return errors.LEASE_EXISTS
    ttl = max(grant.TTL, 1)  # the member that received the request has already enforced its minimum TTL
    group.leases.grant(lease, ttl)
    return AppliedResult(group.current_revision, LeaseGrantResponse(ID=lease, TTL=ttl).SerializeToString())


def _unused_lease_id(group: WriteGroup, request: Request) -> int:
    """Return an unused positive lease id. It is derived from the request, so every member gets the same id."""
    attempt = 0
    while True:
        identity = _IDENTITY.pack(request.member, request.boot, request.sequence, attempt)
        lease = int.from_bytes(blake2b(identity, digest_size=8).digest(), "big") >> 1  # 63 bits, so it is positive
        if lease and not group.has_lease(lease):
            return lease
        attempt += 1


def leases_to_revoke(group: WriteGroup, request: Request, entry_term: int) -> list[int] | errors.KvError:
    """Return the leases that the request revokes. Each lease that has keys creates a revision of its own."""
    revoke = request.lease_revoke
    granted = [lease for lease in dict.fromkeys(revoke.ids) if group.has_lease(lease)]
    is_expiry = revoke.term != 0  # a client's revocation has no term
    if is_expiry:
        return granted if revoke.term == entry_term else []
    if not granted:
        return errors.LEASE_NOT_FOUND
    return granted


def apply_checkpoint(group: WriteGroup, checkpoints: LeaseCheckpoints, entry_term: int) -> AppliedResult:
    """Store the remaining TTLs of leases, so that a new leader does not restart them in full."""
    if checkpoints.term == entry_term:
        for checkpoint in checkpoints.checkpoints:
            row = group.leases.get(checkpoint.ID)
            if row is not None:
                remaining = min(max(checkpoint.remaining_TTL, 0), row.ttl)
                group.leases.checkpoint(checkpoint.ID, row, remaining)
    return AppliedResult(group.current_revision, b"")
