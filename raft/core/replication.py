"""Replication, the leader's side (thesis 3.5, 3.6.2, 10.2).

Between two Readys nothing is sent: `send_due` only remembers that some member may need a message. Then `flush`
builds at most one for each member: an AppendEntries with the entries it needs, or a Heartbeat when only the commit
index or the read round is new. So a batch of any size costs one message per follower.

    propose, acknowledgements, ticks, reads  -->  send_due  -->  flush (in RawNode.ready)
"""

from collections.abc import Sequence

from raft.core import quorum
from raft.core.progress import Progress, ProgressState
from raft.core.state import Raft, append_entries, send, trace
from raft.errors import Compacted, NotLeader, TooManyProposals
from raft.messages import AppendEntries, AppendEntriesResponse, Heartbeat, HeartbeatResponse
from raft.types import NO_NODE, Entry, Index, Role


def propose(r: Raft, data: Sequence[bytes]) -> None:
    """Append one COMMAND entry for each item. Raises NotLeader or TooManyProposals without appending anything."""
    if r.role is not Role.LEADER:
        raise NotLeader(f"n{r.node_id:x} is not the leader; leader: n{r.leader_id:x}")
    if r.transfer_target != NO_NODE:
        # Refuse new entries during a leadership transfer, so that its target can catch up (3.10).
        raise NotLeader(f"n{r.node_id:x} is transferring leadership to n{r.transfer_target:x}")
    if not data:
        return
    size = 0
    for item in data:
        size += len(item)
    # If nothing is uncommitted, a proposal of any size is accepted, so that a very large one is not refused forever.
    if r.uncommitted and r.uncommitted_bytes + size > r.config.uncommitted_bytes_max:
        raise TooManyProposals(f"{r.uncommitted_bytes} bytes are waiting for a quorum")
    index = r.log.last_index
    term = r.term
    entries = []
    for item in data:
        index += 1
        entries.append(Entry(index, term, item))
    append_entries(r, entries)
    r.uncommitted.append((index, size))
    r.uncommitted_bytes += size


def flush(r: Raft) -> None:
    """Send each member, in the order of their IDs, whatever it has not been sent yet."""
    assert r.role is Role.LEADER, "only a leader replicates"
    r.send_due = False
    for peer in r.progress.values():
        if peer.node_id == r.node_id or (peer.node_id in r.deferred and not r.heartbeat_due):
            continue
        if r.heartbeat_due:
            peer.overdue = peer.unanswered
            if peer.snapshot_index:
                _probe_snapshot(r, peer)
        if _maybe_send_append(r, peer):
            continue
        if r.heartbeat_due or peer.round_sent < r.read_round:
            send_heartbeat(r, peer, quiet=False)
        elif peer.commit_told < min(r.log.commit_index, peer.match_index):
            send_heartbeat(r, peer, quiet=True)
    r.heartbeat_due = False


def handle_append_entries_response(r: Raft, m: AppendEntriesResponse) -> bool:
    """Record how far a member's log matches. Return whether the commit index moved."""
    peer = r.progress[m.sender]
    peer.recent_active = True
    peer.overdue = False
    if m.rejected:
        _handle_rejection(r, peer, m)
        return False
    peer.accept(m.match_index)
    # Send the member a message if it lacks entries, or does not know yet that entries it has stored are committed.
    if peer.next_index <= r.log.last_index or peer.commit_told < min(r.log.commit_index, peer.match_index):
        r.send_due = True
    return _advance(r, m.match_index)


def handle_heartbeat_response(r: Raft, m: HeartbeatResponse) -> None:
    """Record that the member is alive. An overdue append may have been lost, so probe the member with a new one."""
    peer = r.progress[m.sender]
    peer.recent_active = True
    if peer.overdue:
        peer.overdue = False
        peer.probe_sent = False
        peer.probe_due = peer.state is ProgressState.REPLICATE
        r.send_due = True


def handle_saved(r: Raft) -> bool:
    """Update the leader's own match index after a save (10.2.1). Return whether the commit index moved."""
    r.progress[r.node_id].accept(r.log.stable_index)
    return _advance(r, r.log.stable_index)


def _advance(r: Raft, match_index: Index) -> bool:
    """Move the commit index and the replicated index after a member reached `match_index`."""
    match_indexes = {peer.node_id: peer.match_index for peer in r.progress.values()}
    replicated_index = min(match_indexes.values())
    r.replicated_index = max(r.replicated_index, replicated_index)
    if match_index <= r.log.commit_index:
        return False
    index = quorum.reached(r.configuration, match_indexes)
    # Count replicas only for entries of our own term, which begin with the no-op. An older entry may be overwritten
    # by a new leader even if a majority has it (3.6.2, Figure 3.7).
    if index <= r.log.commit_index or index < r.noop_index:
        return False
    r.log.commit_to(index)
    r.send_due = True
    uncommitted = r.uncommitted
    while uncommitted and uncommitted[0][0] <= index:
        r.uncommitted_bytes -= uncommitted.popleft()[1]
    return True


def _handle_rejection(r: Raft, peer: Progress, m: AppendEntriesResponse) -> None:
    if m.rejected_index <= peer.match_index or peer.state is ProgressState.SNAPSHOT:
        return  # a late response: the logs are known to agree there, or a snapshot is on its way
    if peer.state is ProgressState.REPLICATE:
        # An earlier append was lost or reordered. The logs are known to match up to match_index, so resume there.
        trace(r, f"probes n{peer.node_id:x} from {peer.match_index + 1}: it refused {m.rejected_index}")
        peer.become_probe(peer.match_index + 1)
    elif m.rejected_index != peer.next_index - 1:
        return  # the response to an earlier probe
    else:
        hint = min(m.match_index, m.rejected_index - 1)
        floor = max(peer.match_index, r.log.first_index - 1)
        peer.become_probe(r.log.conflict_hint(hint, m.hint_term, floor) + 1)
    r.send_due = True


def _maybe_send_append(r: Raft, peer: Progress) -> bool:
    """Send the member its next batch of entries, unless it must respond first. Return whether a batch was sent."""
    last_index = r.log.last_index
    wanted = peer.next_index <= last_index
    if peer.state is ProgressState.REPLICATE:
        if peer.inflight_count >= r.config.inflight_appends_max or peer.inflight_bytes >= r.config.inflight_bytes_max:
            wanted = False
        if not wanted and not peer.probe_due:
            return False
    elif peer.state is ProgressState.SNAPSHOT or peer.probe_sent:
        return False
    try:
        prev_term = r.log.term_at(peer.next_index - 1)
        entries = r.log.entries(peer.next_index, last_index, r.config.append_bytes_max) if wanted else []
    except Compacted:
        trace(r, f"n{peer.node_id:x} needs a snapshot: {peer.next_index} is compacted")
        base_index = r.log.first_index - 1
        peer.become_snapshot(base_index, r.log.term_at(base_index))
        r.snapshots_to_send.append(peer.node_id)
        return False
    commit = r.log.commit_index
    prev_index = peer.next_index - 1
    send(
        r,
        AppendEntries(
            peer.node_id, r.node_id, r.term, prev_index, prev_term, entries, commit, r.read_round, r.replicated_index
        ),
    )
    peer.round_sent = r.read_round
    peer.probe_due = False
    if peer.state is ProgressState.PROBE:
        peer.probe_sent = True
        return True
    end = prev_index + len(entries)
    peer.commit_told = max(peer.commit_told, min(commit, end))
    if entries:
        size = 0
        for entry in entries:
            size += len(entry.data)
        peer.add_inflight(end, size)
        peer.next_index = end + 1
        if end < last_index:
            r.send_due = True
    return True


def _probe_snapshot(r: Raft, peer: Progress) -> None:
    """Send an empty append to learn whether the member has installed the snapshot.

    The member's acknowledgement of the snapshot may have been lost. If it rejects this append, nothing happens.
    """
    prev_index = peer.snapshot_index
    prev_term = peer.snapshot_term
    send(r, AppendEntries(peer.node_id, r.node_id, r.term, prev_index, prev_term, [], r.log.commit_index))


def send_heartbeat(r: Raft, peer: Progress, quiet: bool, stored_index: Index = 0) -> None:
    # A heartbeat does not check the member's log, so its commit index must not exceed the entries known to match.
    commit = min(r.log.commit_index, peer.match_index)
    send(r, Heartbeat(peer.node_id, r.node_id, r.term, commit, r.read_round, r.replicated_index, quiet, stored_index))
    if not quiet:
        peer.round_sent = r.read_round
    peer.commit_told = max(peer.commit_told, commit)
