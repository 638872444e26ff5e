"""Linearizable reads without log entries (thesis 6.4), in numbered rounds.

A leader may have been replaced without knowing it. So before it answers a read, a quorum must echo a message that it
sent after the read arrived: then no newer leader had committed anything when the read arrived. Every append and
heartbeat carries the number of the newest round, and every response echoes it, rejections too.

    read arrives -> waits -> `begin` (one round for all waiting reads, just before the next messages leave)
                 -> a quorum has echoed that number or a later one -> `confirm` answers (context, index)

A read never joins a round that has already begun, as an echo proves nothing about the time after it was sent.
A follower requests the index from its leader and serves its own readers. Its request is as good as an echo, since it
was sent in the leader's term after the read arrived. So if these two are a quorum, the leader answers without a round.

A read's index includes the entries that the leader has announced, since a follower may have committed them already
(follower_commit.py). They may also be overwritten, and then their index might never be applied. So a read is answered
only once its index is committed. The leader holds a round until then, and a follower holds a response without a round.

Lease reads (6.4.1, `Config.lease_reads`) avoid the round. A node that has heard a leader votes for nobody else for
election_ticks of its own clock. So a leader may answer at once if a quorum has echoed a round that began n ticks ago,
and

    n + 1 <= (election_ticks - 1) * (1 - lease_read_drift)

Then no other leader can have been elected: less than n + 1 ticks have passed here, each voter waits for more than
election_ticks - 1 ticks of its own, and no clock runs faster than 1 / (1 - lease_read_drift) times the leader's.
Each heartbeat interval begins a new round to renew the lease.

This is safe only if the clocks keep that bound, all members have the same setting, and the driver reports every tick,
also those of a stall, before it asks for a read (`RawNode.tick(passed)`). A voter's promise not to vote holds across
terms, and a restarted voter acts as if it had just promised. A leader that has sent a TimeoutNow has no lease for the
rest of its term, as its target may campaign at any time (S-40).
"""

from raft.core import follower_commit, quorum
from raft.core.state import Raft, ReadRound, send
from raft.messages import ReadIndex, ReadIndexResponse
from raft.types import INDEX_MAX, NO_NODE, Index, NodeId, ReadState, Role


def read_index(r: Raft) -> int | None:
    """Request a read round, and return the number (context) that identifies it, or None if no leader is known. All
    reads before the next Ready share the round.
    """
    if r.leader_id == NO_NODE:
        return None
    if r.read_context is None:
        r.read_context = r.next_context
        r.next_context += 1
        if r.role is Role.LEADER:
            r.reads_waiting.append((r.node_id, r.read_context))
        else:
            send(r, ReadIndex(r.leader_id, r.node_id, r.term, r.read_context))
    return r.read_context


def handle_read_index(r: Raft, m: ReadIndex) -> None:
    if quorum.is_pair(r.configuration, r.node_id, m.sender) and r.log.commit_index >= r.noop_index:
        _answer(r, m.sender, m.context, _maybe_committed(r))
        r.send_due = True  # the follower's read may be waiting for entries or for the commit index
    else:
        r.reads_waiting.append((m.sender, m.context))


def handle_read_index_response(r: Raft, m: ReadIndexResponse) -> None:
    if m.uncommitted:
        if m.sender != r.leader_id:
            return
        follower_commit.learn(r, m.index)
        if m.index > r.log.commit_index:
            r.reads_uncommitted.append(m)
            return
    r.read_states.append(ReadState(m.context, m.index))


def can_release(r: Raft) -> bool:
    """On a follower, whether the oldest held read can be released because its index is committed."""
    return bool(r.reads_uncommitted) and r.reads_uncommitted[0].index <= r.log.commit_index


def release(r: Raft) -> None:
    """On a follower, release the held reads whose index is committed."""
    while can_release(r):
        response = r.reads_uncommitted.popleft()
        r.read_states.append(ReadState(response.context, response.index))


def can_begin(r: Raft) -> bool:
    """Whether reads are waiting and a round may begin for them.

    A new leader does not know everything that its predecessor has committed until an entry of its own term is
    committed. Reads wait for that (6.4, S-37).
    """
    return bool(r.reads_waiting) and r.log.commit_index >= r.noop_index


def begin(r: Raft) -> None:
    """Begin a round for all waiting reads. Called just before messages are sent, so that they carry its number."""
    r.read_context = None
    if not can_begin(r):
        return
    if r.config.lease_reads and holds_lease(r):
        for asker, context in r.reads_waiting:
            _answer(r, asker, context, r.log.commit_index)
        r.reads_waiting.clear()
        return
    r.read_round += 1
    r.read_rounds.append(ReadRound(r.read_round, _maybe_committed(r), list(r.reads_waiting)))
    r.reads_waiting.clear()
    r.send_due = True
    r.progress[r.node_id].echoed_round = r.read_round
    confirm(r)  # a single voter is its own quorum


def echoed(r: Raft, sender: NodeId, read_round: int) -> None:
    """Record that `sender` has responded to a read round, and so still followed this leader at that time."""
    if read_round > r.progress[sender].echoed_round:
        r.progress[sender].echoed_round = read_round
        for number, clock in r.round_clocks:  # this is empty without lease reads
            if number <= read_round:
                r.progress[sender].lease_clock = clock
        confirm(r)


def confirm(r: Raft) -> None:
    """Answer the reads of every round that a quorum has echoed, and whose index is committed."""
    if not r.read_rounds:
        return
    rounds = quorum.reached(r.configuration, {peer.node_id: peer.echoed_round for peer in r.progress.values()})
    assert rounds <= r.read_round or rounds == INDEX_MAX, f"round {rounds} echoed, {r.read_round} begun"
    while r.read_rounds and r.read_rounds[0].number <= rounds and r.read_rounds[0].index <= r.log.commit_index:
        confirmed = r.read_rounds.popleft()
        for asker, context in confirmed.requests:
            _answer(r, asker, context, confirmed.index)


def tick(r: Raft) -> None:
    """With lease reads, begin a round to renew the lease. The leader calls this once per heartbeat interval."""
    if r.config.lease_reads:
        r.read_round += 1
        r.round_clocks.append((r.read_round, r.clock))
        r.progress[r.node_id].echoed_round = r.read_round


def holds_lease(r: Raft) -> bool:
    """Whether this leader holds a read lease: if the clocks can be trusted, no other leader has been elected."""
    if not r.config.lease_reads or r.role is not Role.LEADER or r.handed_over or r.transfer_target != NO_NODE:
        return False
    clocks = {peer.node_id: peer.lease_clock for peer in r.progress.values()}
    clocks[r.node_id] = r.clock
    return r.clock - quorum.reached(r.configuration, clocks) <= r.lease_ticks


def _maybe_committed(r: Raft) -> Index:
    """Return the highest index that may be committed. A follower may have committed the announced entries already."""
    return max(r.log.commit_index, r.announced_index)


def _answer(r: Raft, asker: NodeId, context: int, index: Index) -> None:
    if asker == r.node_id:
        r.read_states.append(ReadState(context, index))
    else:
        send(r, ReadIndexResponse(asker, r.node_id, r.term, context, index, index > r.log.commit_index))
