"""Applies the three kinds of log entry that change the member table (members.py).

- A Raft configuration adds, removes or promotes a member. The table follows only the final configuration, and ignores
  the joint one that precedes it.
- A MemberUpdateRequest changes a member's peer URLs.
- A MemberPublish sets the name, client URLs and instance of a member that has started. It may also carry:
  - an invitation: the hash of a token with which one new member may join
  - the target number of voters
  - the name of the timeline under which the log is shipped (backup/complete/timeline.py)

A member's *instance* is a number that identifies its data directory. A member that restarts with an empty directory has
lost votes and entries that it acknowledged. It then has another instance, so its MemberPublish is refused.
"""

from dataclasses import replace

from kvstore import errors
from kvstore.common import levels
from kvstore.errors import KvError
from kvstore.pb import rpc_pb2
from kvstore.pb.command_pb2 import Invitation, MemberChange, MemberPublish, TimelineChange
from kvstore.store.state.cluster.members import (
    INVITATIONS,
    INVITATIONS_END,
    OTHER_INSTANCE,
    REMOVED,
    TIMELINE,
    VOTERS,
    MemberRecord,
    decode_member,
    encode_member,
    member_key,
    members_by_id,
    save_first_members,
)
from kvstore.store.state.command import UnknownRequest
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.txn.txn import AppliedResult


def apply_publish(group: WriteGroup, publish: MemberPublish) -> AppliedResult | KvError:
    """Record that a member has started, and store the invitation, voter count or timeline that comes with it."""
    value = group.get_cluster_row(member_key(publish.member))
    if value is None:
        return errors.MEMBER_NOT_FOUND
    stored = decode_member(value)
    has_started_before = stored.instance != 0
    if has_started_before and stored.instance != publish.instance:
        return OTHER_INSTANCE

    changed = replace(stored, name=publish.name, client_urls=tuple(publish.client_urls), instance=publish.instance)
    group.put_cluster_row(member_key(stored.id), encode_member(changed))
    if publish.HasField("invitation"):
        _invite(group, publish.invitation)
    if publish.HasField("voters_wanted"):
        group.put_cluster_row(VOTERS, schema.pack_u64(publish.voters_wanted))
    if publish.HasField("timeline") and group.feature_level >= levels.DELIVERY:
        _change_timeline(group, publish.timeline)
    return AppliedResult(group.current_revision, b"")


def _change_timeline(group: WriteGroup, change: TimelineChange) -> None:
    """Set the timeline's name, unless it has changed since the proposer read it."""
    current = group.get_cluster_row(TIMELINE) or b""
    if current == change.replaces.encode():
        group.put_cluster_row(TIMELINE, change.name.encode())


def _invite(group: WriteGroup, invitation: Invitation) -> None:
    """Store an invitation, and delete those that have expired."""
    for key, until in group.cluster_rows(INVITATIONS, INVITATIONS_END):
        if schema.unpack_u64(until) <= invitation.made:
            group.delete_cluster_row(key)
    group.put_cluster_row(INVITATIONS + invitation.hash, schema.pack_u64(invitation.until))


def apply_update(group: WriteGroup, request: rpc_pb2.MemberUpdateRequest) -> AppliedResult | KvError:
    members = members_by_id(group)
    stored = members.get(request.ID)
    if stored is None:
        return errors.MEMBER_NOT_FOUND
    for other in members.values():
        if other.id != stored.id and set(other.peer_urls) & set(request.peerURLs):
            return errors.PEER_URL_EXISTS

    save_first_members(group, members)
    group.put_cluster_row(member_key(stored.id), encode_member(replace(stored, peer_urls=tuple(request.peerURLs))))
    return AppliedResult(group.current_revision, b"")


def apply_configuration(group: WriteGroup, data: bytes, context: bytes, joint: bool) -> None:
    """Apply a membership change, which the leader has already validated. The entry's `data` is kept for snapshots."""
    group.put_cluster_row(schema.META_CONFIGURATION, data)
    if joint or not context:
        return

    change = MemberChange.FromString(context)
    members = members_by_id(group)
    save_first_members(group, members)
    key = member_key(change.member.ID)
    if change.op == MemberChange.ADD:
        group.put_cluster_row(key, encode_member(MemberRecord.of(change.member)))
    elif change.op == MemberChange.PROMOTE:
        if change.member.ID in members:  # an earlier release could commit the promotion of a removed member
            group.put_cluster_row(key, encode_member(replace(members[change.member.ID], is_learner=False)))
        # The promoted learner may take over the vote of an unreachable member, which becomes a learner.
        if change.replaces in members:
            unreachable = replace(members[change.replaces], is_learner=True)
            group.put_cluster_row(member_key(unreachable.id), encode_member(unreachable))
    elif change.op == MemberChange.REMOVE:
        group.delete_cluster_row(key)
        group.put_cluster_row(REMOVED + schema.pack_u64(change.member.ID), b"")
    else:
        raise UnknownRequest(f"unknown membership change {change.op}: upgrade this member")
