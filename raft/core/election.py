"""Elections: campaign, pre-vote and vote (thesis 3.4, 3.6.1, 6.2, 9.6).

A follower that hears no leader for an election timeout first asks whether it could win (pre-vote, no
change of term), then campaigns: next term, own vote, RequestVote to every voter. A voter grants if it
has no other vote in this term and the candidate's log is at least as up to date as its own.

A node that has heard a leader within an election timeout ignores requests for votes, so that a member which was cut off
cannot depose a working leader (6.2, "disruptive servers"). There are three exceptions: the leader itself requests the
vote (S-05), the leader is transferring leadership (3.10), or the driver has seen that the leader's process has exited.

Our vote is sent only after it is saved, so a restarted node cannot vote twice (S-02). For the same reason a candidate's
own vote counts only when it is saved (S-10).
"""

from raft.core import quorum
from raft.core.roles import (
    become_candidate,
    become_follower,
    become_leader,
    become_pre_candidate,
    reset_election_timer,
)
from raft.core.state import Raft, is_voter, send, trace
from raft.messages import RequestVote, RequestVoteResponse
from raft.types import NO_NODE, NodeId, Role


def start(r: Raft) -> None:
    """Start a pre-vote or an election, because the election timeout has passed."""
    if r.config.pre_vote:
        become_pre_candidate(r)
        _ask(r, pre_vote=True, transfer=False)
        _retry_soon(r)
        record_vote(r, r.node_id, True)  # a pre-vote promises nothing, so it need not be saved
    else:
        campaign(r, transfer=False)


def campaign(r: Raft, transfer: bool) -> None:
    become_candidate(r)
    _ask(r, pre_vote=False, transfer=transfer)
    if r.saved_state.term == r.term and r.saved_state.vote == r.node_id:
        record_vote(r, r.node_id, True)


def promotable(r: Raft) -> bool:
    """Whether this node may campaign. Learners, removed members (S-11) and nodes installing a snapshot (S-09) may not.

    A voter that is being removed may campaign until its removal is committed, since it may be the only electable node
    that has the new configuration. It does not count its own vote (4.2.2, Figure 4.6).
    """
    if r.role is Role.LEADER or r.snapshot is not None:
        return False
    if is_voter(r, r.node_id):
        return True
    if r.configurations[-1][0] <= r.log.commit_index or len(r.configurations) < 2:
        return False
    before = r.configurations[-2][1]
    return r.node_id in before.voters or r.node_id in before.voters_outgoing


def protects_leader(r: Raft, m: RequestVote) -> bool:
    """Whether to ignore this request, because a leader was heard recently (6.2)."""
    if m.transfer:
        return False
    if promised(r, m.sender):
        return True
    return (
        r.config.check_quorum
        and m.term > r.term
        and r.leader_id not in (NO_NODE, m.sender)
        and (r.role is Role.LEADER or (r.election_elapsed < r.config.election_ticks and not r.leader_lost))
    )


def promised(r: Raft, candidate: NodeId) -> bool:
    """Whether lease reads forbid a vote for `candidate`, because this node has promised another leader not to vote.

    The promise lasts until `promised_until`, even if that leader's term ends earlier.
    """
    return r.config.lease_reads and r.clock < r.promised_until and r.promised_to != candidate


def heard_leader(r: Raft, leader_id: NodeId) -> None:
    config = r.config
    reset_election_timer(r)
    r.failover_until = 0
    if config.lease_reads:
        r.promised_until = r.clock + config.election_ticks
        r.promised_to = leader_id


def leader_unreachable(r: Raft) -> None:
    """Begin a fast failover, because the driver reports that the leader has exited.

    If the driver was wrong, the pre-votes do no harm, because members that still hear the leader ignore them. They do
    so only with check-quorum. With lease reads the leader relies on the full election timeout.
    """
    config = r.config
    is_safe = config.pre_vote and config.check_quorum and not config.lease_reads
    if r.role is Role.FOLLOWER and r.leader_id != NO_NODE and is_safe:
        r.leader_lost = True
        r.failover_until = r.clock + config.election_ticks
        _retry_soon(r, 1)
        trace(r, f"cannot reach the leader n{r.leader_id:x}")


def _retry_soon(r: Raft, ticks_min: int = 2) -> None:
    """During a fast failover, start a pre-vote after a short random delay instead of an election timeout.

    The next tick may come at once, so it takes two ticks to give an attempt under way a whole one.
    """
    if r.clock < r.failover_until:
        delay = ticks_min + r.rng.below(2 * r.config.heartbeat_ticks)
        r.election_timeout = min(r.election_timeout, r.election_elapsed + delay)


def handle_request_vote(r: Raft, m: RequestVote) -> None:
    """Grant or refuse a vote. m.term is at least our term. In a pre-vote it is the term of the planned election."""
    if m.pre_vote:
        free = m.term > r.term or r.vote == m.sender
    else:
        free = r.vote == m.sender or (r.vote == NO_NODE and r.leader_id == NO_NODE)
    # A log is more up to date if its last term is later, or if it is longer with the same last term (3.6.1).
    theirs = (m.last_term, m.last_index)
    ours = (r.log.last_term, r.log.last_index)
    granted = free and theirs >= ours
    is_rival = r.role is Role.PRE_CANDIDATE and r.clock < r.failover_until
    if granted and not m.pre_vote:
        r.vote = m.sender
        # Give the candidate time to win. If it fails, it is the one that tries again.
        r.election_elapsed = r.failover_until = 0
        r.election_timeout = max(r.election_timeout, r.config.election_ticks)
        trace(r, f"voted for n{m.sender:x}")
    elif not m.pre_vote:
        _retry_soon(r)  # the vote is split, or the candidate lacks entries
    elif granted and is_rival and (theirs != ours or m.sender < r.node_id):
        # In a fast failover, pre-votes often cross. Both could succeed and split the vote, so the lesser one gives way.
        become_follower(r, r.term, NO_NODE)
        _retry_soon(r)
    send(r, RequestVoteResponse(m.sender, r.node_id, m.term if granted else r.term, granted, m.pre_vote))


def refuse(r: Raft, m: RequestVote) -> None:
    """Refuse a candidate of an older term. The response tells the candidate the current term (3.3)."""
    send(r, RequestVoteResponse(m.sender, r.node_id, r.term, False, m.pre_vote))


def handle_request_vote_response(r: Raft, m: RequestVoteResponse) -> None:
    wanted = Role.PRE_CANDIDATE if m.pre_vote else Role.CANDIDATE
    if r.role is not wanted or (m.granted and m.term != r.term + (1 if m.pre_vote else 0)):
        return  # a response to an earlier campaign
    record_vote(r, m.sender, m.granted)
    if not m.granted:
        _retry_soon(r)


def record_vote(r: Raft, voter: NodeId, granted: bool) -> None:
    if voter in r.votes:
        return  # a response that arrives twice counts once (S-03)
    r.votes[voter] = granted
    # Wait until our own vote is on disk. Otherwise we could lead a term that a crash makes us forget.
    if r.node_id not in r.votes:
        return
    result = quorum.vote_result(r.configuration, r.votes)
    if result is quorum.VoteResult.LOST:
        become_follower(r, r.term, NO_NODE)
    elif result is quorum.VoteResult.WON:
        if r.role is Role.PRE_CANDIDATE:
            campaign(r, transfer=False)
        else:
            become_leader(r)


def check_quorum(r: Raft) -> None:
    """Step down if no quorum has responded for an election timeout, so that clients go to another member (6.2)."""
    votes = {peer.node_id: peer.recent_active or peer.node_id == r.node_id for peer in r.progress.values()}
    for peer in r.progress.values():
        peer.recent_active = False
    if quorum.vote_result(r.configuration, votes) is not quorum.VoteResult.WON:
        trace(r, "lost its quorum")
        become_follower(r, r.term, NO_NODE)


def _ask(r: Raft, pre_vote: bool, transfer: bool) -> None:
    term = r.term + 1 if pre_vote else r.term
    for member in r.configuration.members():
        if member != r.node_id and is_voter(r, member):
            send(
                r,
                RequestVote(member, r.node_id, term, r.log.last_index, r.log.last_term, pre_vote, transfer),
            )
