"""Leadership transfer (thesis 3.10).

The leader stops accepting proposals, brings the target's log up to date, and tells the target to campaign at once
(TimeoutNow). The target marks its vote requests as part of a transfer, since voters that hear a leader would otherwise
ignore them. If the target is not elected within an election timeout, the leader continues as before.
"""

from raft.core import election
from raft.core.roles import become_follower
from raft.core.state import Raft, is_voter, send, trace
from raft.messages import TimeoutNow
from raft.types import NO_NODE, NodeId, Role


def transfer_leadership(r: Raft, to: NodeId) -> None:
    """Transfer leadership to `to`; NO_NODE means the most up-to-date voter. Does nothing if that is impossible."""
    if r.role is not Role.LEADER:
        trace(r, "does not transfer leadership: not the leader")
        return
    target = to or _best_target(r)
    if target == r.node_id or target not in r.progress or not is_voter(r, target):
        trace(r, f"does not transfer leadership: n{target:x} cannot take it")
        return
    if target == r.transfer_target:
        return
    r.transfer_target = target
    r.transfer_elapsed = 0
    trace(r, f"transfers leadership to n{target:x}")
    if not _maybe_time_out_target(r):
        r.send_due = True


def step_down_unless_transferring(r: Raft) -> None:
    if r.role is Role.LEADER and r.transfer_target == NO_NODE:
        become_follower(r, r.term, NO_NODE)


def acknowledged(r: Raft, sender: NodeId) -> None:
    """If `sender` is the target of the transfer and has caught up, tell it to campaign."""
    if sender == r.transfer_target:
        _maybe_time_out_target(r)


def tick(r: Raft) -> None:
    if r.transfer_target == NO_NODE:
        return
    r.transfer_elapsed += 1
    if r.transfer_elapsed >= r.config.election_ticks:
        trace(r, f"gives up the transfer to n{r.transfer_target:x}")
        r.transfer_target = NO_NODE
        if not is_voter(r, r.node_id) and r.configurations[-1][0] <= r.log.commit_index:
            become_follower(r, r.term, NO_NODE)  # we are no longer a voter, so we must not go on leading (4.2.2)


def handle_timeout_now(r: Raft, m: TimeoutNow) -> None:
    if m.sender != r.leader_id or not election.promotable(r):
        trace(r, f"dropped TimeoutNow from n{m.sender:x}")
        return
    # Skip the pre-vote: the voters still hear the leader, so they would refuse it (9.6).
    election.campaign(r, transfer=True)


def _maybe_time_out_target(r: Raft) -> bool:
    if r.progress[r.transfer_target].match_index < r.log.last_index:
        return False
    r.handed_over = True
    send(r, TimeoutNow(r.transfer_target, r.node_id, r.term))
    return True


def _best_target(r: Raft) -> NodeId:
    """Return the voter with the longest log. On a tie, prefer a recently active voter, as the others may be down."""
    best = NO_NODE
    best_rank = (-1, False)
    for peer in r.progress.values():
        rank = (peer.match_index, peer.recent_active)
        if peer.node_id != r.node_id and is_voter(r, peer.node_id) and rank > best_rank:
            best = peer.node_id
            best_rank = rank
    return best
