"""Follower commit: a write through a follower takes one round trip instead of two.

If the leader and one follower are a quorum, as with three voters, an entry of the leader's term is committed as soon as
both have it on disk. The leader learns that from the follower's acknowledgement, and would need another half round trip
to tell the follower. So after each save, it announces its own stored index to the followers that have recently
forwarded proposals, and they count the replicas themselves, by the leader's rule (thesis 3.6.2).

    follower   Forward ---.          .--> save -----> commit, apply
                           v        /              ^
    leader                  append, send --> save, announce

A follower may then have responded to a client before the leader knows that the entry is committed. So the leader must
take every announced entry as possibly committed: a read includes it (reads.py). With lease reads nothing is
announced, since such reads must not wait for the network.
"""

from raft.core import quorum, replication
from raft.core.progress import ProgressState
from raft.core.state import Raft
from raft.types import NO_NODE, Index, NodeId


def forwarded(r: Raft, sender: NodeId) -> None:
    """Record that a member's clients are waiting for commits. The record expires at the end of the next tick."""
    if sender in r.progress and sender != r.node_id and not r.config.lease_reads:
        r.progress[sender].forwarded_until = r.clock + 1


def announce(r: Raft) -> None:
    """Send the leader's stored index to the members whose clients are waiting for commits."""
    stored = r.log.stable_index
    if stored <= r.log.commit_index:
        return
    for peer in r.progress.values():
        is_waiting = r.clock <= peer.forwarded_until and peer.state is ProgressState.REPLICATE
        if is_waiting and quorum.is_pair(r.configuration, r.node_id, peer.node_id) and _voters_keep_up(r):
            r.announced_index = stored
            replication.send_heartbeat(r, peer, quiet=True, stored_index=stored)
            # The member commits these entries by itself, so it needs no message when the leader commits them.
            peer.commit_told = max(peer.commit_told, min(stored, peer.next_index - 1))


def tick(r: Raft) -> None:
    """Remember the commit index. Called at the start of each of a leader's heartbeat intervals."""
    r.heartbeat_commits = (r.heartbeat_commits[1], r.log.commit_index)


def _voters_keep_up(r: Raft) -> bool:
    """Whether every voter has stored what was committed one to two heartbeat intervals ago.

    Reads wait until the announced entries are committed. If the follower then failed, they would have to wait for the
    lagging voter to catch up, although its heartbeat responses are enough to confirm other reads.
    """
    return all(r.progress[voter].match_index >= r.heartbeat_commits[0] for voter in r.configuration.voters)


def learn(r: Raft, stored_index: Index) -> None:
    """Record on a follower that its leader has stored the log up to `stored_index`."""
    if stored_index > r.announced_index:
        r.announced_index = stored_index
        advance(r)


def advance(r: Raft) -> None:
    """On a follower, commit the entries that both it and the leader have stored, if those two members form a quorum."""
    log = r.log
    index = min(r.announced_index, log.stable_index)
    if index <= log.commit_index or r.snapshot is not None or r.leader_id == NO_NODE:
        return
    # Only this leader creates entries in this term, so a matching term proves that both logs agree up to `index`.
    if log.term_at(index) == r.term and quorum.is_pair(r.configuration, r.leader_id, r.node_id):
        log.commit_to(index)
