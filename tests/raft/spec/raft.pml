/* The specification of the protocol that raft/core runs, in Promela. Numbers such as (3.6.2) are sections of Ongaro's
 * thesis. README.md says what is abstracted, and what has been checked.
 *
 * An action is an inline with a capital letter. It is one atomic step of node `n`, whose state is `me`. It may happen
 * whenever its `when` holds. There is no time, so a timer may fire at any moment.
 *
 * Two drivers include this file. explore.pml tries all actions within bounds, and replay.pml takes those of a trace of
 * the real code. A driver defines:
 *
 *   NODES, TERMS, LOG, OUTBOX, READS   the sizes of arrays
 *   NUMBER, SET, DATA, STATE           integer types that are wide enough, and the storage class of the state
 *   PRE_VOTE, CHECK_QUORUM             the cluster's settings
 *   when(condition)                    what happens if an action is not enabled
 *   took(name)                         counts an action, or one of its outcomes
 *   created(), transmit()              the message `out` has been created, or enters the network
 *   reported()                         `out` is the result of a read, for the node itself
 *
 * The network may lose, delay, reorder and repeat any message that was transmitted. It hands one over in `msg`.
 */

/* ---- Values ---- */

#define NONE 0 /* Nodes are numbered from 1. */
#define ONLY(p) (1 << ((p) - 1))
#define ALL ((1 << NODES) - 1)
#define HAS(set, p) (((set) & ONLY(p)) != 0)
#define MIN(a, b) ((a) < (b) -> (a) : (b))
#define MAX(a, b) ((a) > (b) -> (a) : (b))

#define FOLLOWER 0
#define PRE_CANDIDATE 1
#define CANDIDATE 2
#define LEADER 3

/* A follower's contact with its leader */
#define RECENT 0
#define SILENT 1 /* nothing was heard for the minimum election timeout */
#define EXITED 2 /* the driver has reported that the leader's process is gone */

/* An entry's data is a command (negative), the no-op (0), or a configuration: three sets of nodes in one number.
 * A configuration is joint if it has outgoing voters (4.3). */
#define NOOP 0
#define IS_CONFIGURATION(d) ((d) > 0)
#define CONFIGURATION(voters, outgoing, learners) ((voters) | ((outgoing) << NODES) | ((learners) << (2 * NODES)))
#define VOTERS(c) ((c) & ALL)
#define OUTGOING(c) (((c) >> NODES) & ALL)
#define LEARNERS(c) ((c) >> (2 * NODES))
#define IS_VOTER(c, p) HAS(VOTERS(c) | OUTGOING(c), p)
#define MEMBERS(c) (VOTERS(c) | OUTGOING(c) | LEARNERS(c))

hidden byte cardinality[1024]; /* of each set of up to ten nodes */
#define MAJORITY(voters, set) (2 * cardinality[(voters) & (set)] > cardinality[voters])
#define QUORUM(c, set) (MAJORITY(VOTERS(c), set) && (OUTGOING(c) == 0 || MAJORITY(OUTGOING(c), set)))

/* Kinds of messages          index       logTerm     commit  round    flag       payload */
#define PRE_VOTE_REQUEST 1 /* last index  last term */
#define PRE_VOTE_REPLY 2   /*                                          granted */
#define VOTE_REQUEST 3     /* last index  last term                    transfer */
#define VOTE_REPLY 4       /*                                          granted */
#define APPEND 5           /* previous    its term    commit  round               entries */
#define APPEND_REPLY 6     /* match                           round    accepted */
#define HEARTBEAT 7        /* stored                  commit  round    quiet */
#define HEARTBEAT_REPLY 8  /*                                 round */
#define READ_REQUEST 9     /*                                 context */
#define READ_REPLY 10      /* read index                      context  uncommitted */
#define TIMEOUT_NOW 11
#define SNAPSHOT 12        /* last index  last term */

typedef Message {
    byte kind; byte sender; byte to; byte flag;
    NUMBER term; NUMBER index; NUMBER logTerm; NUMBER commit; NUMBER round;
    NUMBER count /* the number of entries in `payload` */
}

/* Position 0 of a log has the configuration that the node was created with, which is empty if the node joins later. */
typedef Log { NUMBER term[LOG + 1]; DATA data[LOG + 1] }

typedef Stored { NUMBER term; byte vote; NUMBER commit; NUMBER last; Log log }

/* Spin compiles a long array of records slowly, so queues are records of arrays. */
typedef Messages {
    byte kind[OUTBOX]; byte to[OUTBOX]; byte flag[OUTBOX];
    NUMBER term[OUTBOX]; NUMBER index[OUTBOX]; NUMBER logTerm[OUTBOX]; NUMBER round[OUTBOX]
}

/* A read's round is 0 until that round begins. */
typedef Reads { byte asker[READS]; NUMBER context[READS]; NUMBER round[READS]; NUMBER index[READS] }

/* ---- State ---- */

typedef Node {
    NUMBER term; byte vote; byte role; byte leader; byte contact;
    Log log; NUMBER last; NUMBER commit; NUMBER applied;
    NUMBER stable;   /* the log is on the disk up to here */
    NUMBER base;     /* the log is compacted up to here; the entries stay in `log` and stand for the state machine */
    NUMBER snapshot; /* the index of a snapshot that waits for its installation, or 0 */
    DATA config;     /* the newest configuration in the log, which is in force even if it is not committed (4.1) */
    NUMBER configIndex;
    DATA configBefore;
    NUMBER announced;   /* the highest index that this term's leader has announced as stored; on a follower, to it */
    NUMBER oldContexts; /* read contexts up to this one are from before the last restart */

    SET granted; SET refused; /* on a candidate: the responses to its requests */

    SET peers;               /* on a leader: the members, and removed nodes that it still sends to */
    SET heard;               /* the peers that have responded since the last quorum check */
    NUMBER match[NODES + 1]; /* how much of this log each peer has on its disk */
    NUMBER echo[NODES + 1];  /* the newest read round that each peer has echoed */
    NUMBER round;
    Reads reads; NUMBER readCount;
    byte target; /* of a leadership transfer */

    Stored disk;  /* all that survives a crash */
    Stored write; /* the save in progress, with the entries from `writeFrom` on */
    NUMBER writeFrom; /* 0 if no save is in progress */
    NUMBER writeSnapshot;
    Messages outbox; NUMBER held; /* messages that wait for a save */
    NUMBER covered;               /* how many of them wait for the save in progress */
}

STATE Node node[NODES];
STATE byte n;
#define me node[n - 1]
STATE Message msg;
STATE Log payload; /* the entries of an APPEND, from position 1 */

/* The history. The invariants read it, and so do two abstractions that assume what the code must achieve: a snapshot is
 * copied from `chosen`, and a read takes an unused context from `contexts`. */
STATE byte elected[TERMS + 1];  /* the leader of each term */
STATE Log chosen;               /* every entry that any node has ever committed */
STATE NUMBER chosenLast;
STATE NUMBER chosenIn[LOG + 1]; /* the term in which each entry was first committed */
STATE NUMBER contexts;          /* the number of reads so far */
STATE NUMBER mustSee[READS + 1]; /* for each read, `chosenLast` when it was requested */

/* Temporary values, which mean nothing between two actions */
hidden Message out;
hidden int pos, at, other, peer, slot, agreeing, goal, verified, proposed;

/* ---- Invariants ----
 * Each is checked at every step that could break it. */

hidden byte ElectionSafety, LogMatching, LeaderCompleteness, StateMachineSafety, NoStaleRead, NoLostAcknowledgement;
hidden byte DurableCommit;
#define invariant(name, condition) name = (condition); assert(name)
#define SAME(a, b, i) (a.term[i] == b.term[i] && a.data[i] == b.data[i])

/* A term has at most one leader, and that leader is elected only once. */
inline checkElectionSafety() {
    invariant(ElectionSafety, elected[me.term] == NONE);
    elected[me.term] = n
}

/* Entries with the same index and term are equal, and so are the terms before them. By induction, so are the logs. */
inline checkLogMatching(i) {
    for (other : 0 .. NODES - 1) {
        invariant(LogMatching, node[other].last < i || node[other].log.term[i] != me.log.term[i] ||
            (SAME(node[other].log, me.log, i) && node[other].log.term[i - 1] == me.log.term[i - 1]))
    }
}

/* A leader has every entry that was committed in an earlier term. */
inline checkLeaderCompleteness(i) {
    for (other : 0 .. NODES - 1) {
        invariant(LeaderCompleteness,
            node[other].role != LEADER || node[other].term <= chosenIn[i] || SAME(node[other].log, chosen, i))
    }
}

/* No two nodes ever commit, and so apply, different entries at one index. */
inline checkStateMachineSafety(i) {
    if
    :: i > chosenLast ->
        chosenLast = i; chosen.term[i] = me.log.term[i]; chosen.data[i] = me.log.data[i]; chosenIn[i] = me.term;
        checkLeaderCompleteness(i)
    :: else -> invariant(StateMachineSafety, SAME(me.log, chosen, i))
    fi
}

/* An entry that a follower is the first to commit is on the disks of a quorum. Losing such an entry takes more terms
 * and nodes than a model can have, so the other invariants would not notice. */
inline checkDurableCommit(i) {
    agreeing = 0;
    for (other : 0 .. NODES - 1) {
        agreeing = agreeing | ((node[other].disk.last >= i && SAME(node[other].disk.log, me.log, i)) << other)
    }
    invariant(DurableCommit, i <= chosenLast || QUORUM(me.config, agreeing))
}

/* A read runs at an index that is committed, and that includes all that was committed when the read was requested. */
inline checkNoStaleRead(aContext, anIndex) {
    invariant(NoStaleRead, mustSee[aContext] <= anIndex && anIndex <= chosenLast)
}

/* ---- Messages ---- */

inline copyMessage(a, b) {
    a.kind = b.kind; a.sender = b.sender; a.to = b.to; a.flag = b.flag; a.term = b.term;
    a.index = b.index; a.logTerm = b.logTerm; a.commit = b.commit; a.round = b.round; a.count = b.count
}

hidden Message blank;

inline compose(aKind, aReceiver) {
    copyMessage(out, blank);
    out.kind = aKind; out.sender = n; out.to = aReceiver; out.term = me.term
}

inline putInOutbox(k, m) {
    me.outbox.kind[k] = m.kind; me.outbox.to[k] = m.to; me.outbox.flag[k] = m.flag; me.outbox.term[k] = m.term;
    me.outbox.index[k] = m.index; me.outbox.logTerm[k] = m.logTerm; me.outbox.round[k] = m.round
}

inline takeFromOutbox(k) {
    compose(me.outbox.kind[k], me.outbox.to[k]); out.flag = me.outbox.flag[k]; out.term = me.outbox.term[k];
    out.index = me.outbox.index[k]; out.logTerm = me.outbox.logTerm[k]; out.round = me.outbox.round[k];
    putInOutbox(k, blank)
}

/* Votes, requests for votes and acknowledgements say what is on the disk, so they wait for the next save. So does every
 * message of a term that is not on the disk. A leader's appends do not wait for its own disk (10.2.1). */
#define WAITS_FOR_SAVE (out.kind <= VOTE_REPLY || out.kind == APPEND_REPLY || me.disk.term != me.term)

inline send() {
    created();
    if
    :: WAITS_FOR_SAVE -> putInOutbox(me.held, out); me.held++
    :: else -> transmit()
    fi
}

/* ---- The log ---- */

inline cut(store, i) {
    do
    :: store.last > i -> store.log.term[store.last] = 0; store.log.data[store.last] = 0; store.last--
    :: else -> break
    od
}

inline copyEntries(a, b, low, high) {
    for (pos : low .. high) { a.term[pos] = b.term[pos]; a.data[pos] = b.data[pos] }
}

inline noteConfiguration(i) {
    if
    :: IS_CONFIGURATION(me.log.data[i]) -> me.configBefore = me.config; me.config = me.log.data[i]; me.configIndex = i
    :: else
    fi
}

inline findConfiguration() {
    me.config = me.log.data[0]; me.configIndex = 0; me.configBefore = 0;
    for (pos : 1 .. me.last) { noteConfiguration(pos) }
}

inline append(aTerm, aData) {
    me.last++; me.log.term[me.last] = aTerm; me.log.data[me.last] = aData;
    noteConfiguration(me.last);
    checkLogMatching(me.last)
}

inline commitTo(upTo) {
    do
    :: me.commit < upTo -> me.commit++; checkStateMachineSafety(me.commit)
    :: else -> break
    od
}

/* The state machine gets the committed entries in order. */
inline Apply(upTo) {
    when(me.applied < upTo && upTo <= me.commit && me.snapshot == 0); took(Apply);
    me.applied = upTo
}

/* ---- Roles ---- */

inline dropFirstRead() {
    for (slot : 1 .. me.readCount - 1) {
        me.reads.asker[slot - 1] = me.reads.asker[slot]; me.reads.context[slot - 1] = me.reads.context[slot];
        me.reads.round[slot - 1] = me.reads.round[slot]; me.reads.index[slot - 1] = me.reads.index[slot]
    }
    me.readCount--; slot = me.readCount;
    me.reads.asker[slot] = NONE; me.reads.context[slot] = 0; me.reads.round[slot] = 0; me.reads.index[slot] = 0
}

/* A node that takes a role forgets all that belonged to the last one. */
inline become(aRole, aTerm) {
    if
    :: aTerm != me.term -> me.term = aTerm; me.vote = NONE; me.announced = 0
    :: else
    fi;
    me.role = aRole; me.leader = NONE; me.contact = RECENT; me.granted = 0; me.refused = 0;
    me.peers = 0; me.heard = 0; me.round = 0; me.target = NONE;
    for (peer : 1 .. NODES) { me.match[peer] = 0; me.echo[peer] = 0 }
    do
    :: me.readCount > 0 -> dropFirstRead()
    :: else -> break
    od
}

/* ---- Elections (3.4, 3.6.1, 6.2, 9.6) ---- */

/* A voter that is being removed may campaign until its removal is committed (4.2.2). */
#define MAY_CAMPAIGN (me.role != LEADER && me.snapshot == 0 && \
    (IS_VOTER(me.config, n) || (me.configIndex > me.commit && IS_VOTER(me.configBefore, n))))
#define HEARS_LEADER (me.leader != NONE && me.contact == RECENT)

inline LeaderSilent() {
    when(me.role == FOLLOWER && HEARS_LEADER); took(LeaderSilent);
    me.contact = SILENT
}

/* Fast failover. The report may be wrong. */
inline LeaderUnreachable() {
    when(PRE_VOTE && CHECK_QUORUM && me.role == FOLLOWER && me.leader != NONE); took(LeaderUnreachable);
    me.contact = EXITED
}

/* In a fast failover, a pre-candidate gives way to a rival. Safety does not depend on when it does. */
inline GiveWay() {
    when(me.role == PRE_CANDIDATE); took(GiveWay);
    become(FOLLOWER, me.term)
}

/* The candidate's own vote counts once it is saved: see EndSave. */
inline campaign() {
    took(Campaign);
    goal = me.term + 1;
    become(CANDIDATE, goal);
    me.vote = n
}

inline lead() {
    took(BecomeLeader);
    become(LEADER, me.term);
    me.leader = n; me.peers = MEMBERS(me.config) | ONLY(n); me.match[n] = me.stable;
    checkElectionSafety();
    for (pos : 1 .. chosenLast) { checkLeaderCompleteness(pos) }
    append(me.term, NOOP)
}

/* Only the first response of each node counts, and nothing is decided before the node's own vote. */
inline countVote(aVoter, inFavour) {
    if
    :: !HAS(me.granted | me.refused, aVoter) ->
        if
        :: inFavour -> me.granted = me.granted | ONLY(aVoter)
        :: else -> me.refused = me.refused | ONLY(aVoter)
        fi;
        if
        :: HAS(me.granted, n) && !QUORUM(me.config, ALL & ~me.refused) -> took(LoseElection); become(FOLLOWER, me.term)
        :: HAS(me.granted, n) && QUORUM(me.config, me.granted) && me.role == PRE_CANDIDATE -> campaign()
        :: HAS(me.granted, n) && QUORUM(me.config, me.granted) && me.role == CANDIDATE -> lead()
        :: else
        fi
    :: else
    fi
}

inline Timeout() {
    when(MAY_CAMPAIGN && !HEARS_LEADER); took(Timeout);
    if
    :: PRE_VOTE -> took(BecomePreCandidate); become(PRE_CANDIDATE, me.term); countVote(n, true)
    :: else -> campaign()
    fi
}

/* A pre-vote request has the term that the node would campaign in. A request that is part of a leadership transfer
 * overrides the protection of a leader. Safety does not depend on that protection, so any candidate may say so. */
inline RequestVote(p, isTransfer) {
    when((me.role == CANDIDATE || (me.role == PRE_CANDIDATE && !isTransfer)) && p != n && IS_VOTER(me.config, p));
    took(RequestVote);
    if
    :: me.role == CANDIDATE -> compose(VOTE_REQUEST, p)
    :: else -> compose(PRE_VOTE_REQUEST, p); out.term = me.term + 1
    fi;
    out.index = me.last; out.logTerm = me.log.term[me.last]; out.flag = isTransfer;
    send()
}

#define UP_TO_DATE \
    (msg.logTerm > me.log.term[me.last] || (msg.logTerm == me.log.term[me.last] && msg.index >= me.last))

inline onPreVoteRequest() {
    compose(PRE_VOTE_REPLY, msg.sender);
    if
    :: UP_TO_DATE && (msg.term > me.term || me.vote == msg.sender) ->
        took(GrantPreVote); out.flag = true; out.term = msg.term
    :: else -> took(RefusePreVote)
    fi;
    send()
}

inline onVoteRequest() {
    compose(VOTE_REPLY, msg.sender);
    if
    :: UP_TO_DATE && (me.vote == msg.sender || (me.vote == NONE && me.leader == NONE)) ->
        took(GrantVote); out.flag = true; me.vote = msg.sender;
        me.contact = (me.contact == SILENT -> RECENT : me.contact) /* a vote restarts the election timer */
    :: else -> took(RefuseVote)
    fi;
    send()
}

inline onVoteReply() {
    if
    :: (msg.kind == VOTE_REPLY && me.role == CANDIDATE) ||
       (msg.kind == PRE_VOTE_REPLY && me.role == PRE_CANDIDATE && (!msg.flag || msg.term == me.term + 1)) ->
        took(CountVote); countVote(msg.sender, msg.flag)
    :: else
    fi
}

/* A leader steps down unless a quorum has responded since the last check (6.2). */
inline CheckQuorum() {
    when(CHECK_QUORUM && me.role == LEADER); took(CheckQuorum);
    if
    :: QUORUM(me.config, me.heard | ONLY(n)) -> me.heard = 0
    :: else -> took(LoseQuorum); become(FOLLOWER, me.term)
    fi
}

/* ---- Leadership transfer (3.10) ---- */

inline urgeTarget() {
    if
    :: me.match[me.target] == me.last -> took(SendTimeoutNow); compose(TIMEOUT_NOW, me.target); send()
    :: else
    fi
}

inline StartTransfer(p) {
    when(me.role == LEADER && p != n && p != me.target && IS_VOTER(me.config, p)); took(StartTransfer);
    me.target = p;
    urgeTarget()
}

/* A leader that is no longer a voter steps down even if nobody has taken over (4.2.2). */
inline AbortTransfer() {
    when(me.role == LEADER && me.target != NONE); took(AbortTransfer);
    me.target = NONE;
    if
    :: !IS_VOTER(me.config, n) && me.configIndex <= me.commit -> become(FOLLOWER, me.term)
    :: else
    fi
}

inline onTimeoutNow() {
    if
    :: msg.sender == me.leader && MAY_CAMPAIGN -> took(TakeOver); campaign()
    :: else
    fi
}

/* ---- Membership changes (4.1, 4.3) ---- */

#define COMMITTED_IN_TERM (me.log.term[me.commit] == me.term)

inline forgetProgress(p) { me.match[p] = 0; me.echo[p] = 0 }

inline appendConfiguration(aConfiguration) {
    proposed = aConfiguration;
    append(me.term, proposed);
    for (peer : 1 .. NODES) {
        if
        :: HAS(MEMBERS(me.config) & ~MEMBERS(me.configBefore), peer) ->
            forgetProgress(peer); me.peers = me.peers | ONLY(peer); me.heard = me.heard | ONLY(peer)
        :: else
        fi
    }
    me.target = (me.target != NONE && IS_VOTER(me.config, me.target) -> me.target : NONE)
}

/* There is one change at a time. Any change of the voters begins with the joint configuration. */
inline ChangeMembers(voters, learners) {
    when(me.role == LEADER && me.target == NONE && COMMITTED_IN_TERM &&
        me.configIndex <= me.commit && OUTGOING(me.config) == 0 &&
        voters != 0 && (voters & learners) == 0 && CONFIGURATION(voters, 0, learners) != me.config);
    if
    :: voters == VOTERS(me.config) -> took(ChangeLearners); proposed = CONFIGURATION(voters, 0, learners)
    :: else -> took(EnterJoint); proposed = CONFIGURATION(voters, VOTERS(me.config), learners)
    fi;
    appendConfiguration(proposed)
}

/* Whoever leads when the joint configuration is committed appends the new one. */
inline leaveJoint() {
    if
    :: OUTGOING(me.config) != 0 && me.configIndex <= me.commit ->
        took(LeaveJoint); appendConfiguration(CONFIGURATION(VOTERS(me.config), 0, LEARNERS(me.config)))
    :: else
    fi
}

inline ForgetPeer(p) {
    when(me.role == LEADER && p != n && HAS(me.peers & ~MEMBERS(me.config), p)); took(ForgetPeer);
    forgetProgress(p); me.peers = me.peers & ~ONLY(p); me.heard = me.heard & ~ONLY(p)
}

/* ---- Follower commit ---- */

/* A follower commits the entries of this term that both it and its leader have stored, if the two are a quorum. */
inline commitOnFollower() {
    goal = MIN(me.announced, me.stable);
    if
    :: goal > me.commit && me.snapshot == 0 && me.leader != NONE && me.log.term[goal] == me.term &&
       QUORUM(me.config, ONLY(n) | ONLY(me.leader)) -> took(CommitOnFollower); checkDurableCommit(goal); commitTo(goal)
    :: else
    fi
}

inline learnStored(upTo) {
    if
    :: upTo > me.announced -> me.announced = upTo; commitOnFollower()
    :: else
    fi
}

/* ---- Reads (6.4) ---- */

/* A follower may have committed all that the leader has announced. */
#define MAYBE_COMMITTED MAX(me.commit, me.announced)

/* Sets `agreeing` to the nodes whose element of `values` is at least `least`. */
#define whoReached(values, least) \
    agreeing = 0; for (peer : 1 .. NODES) { agreeing = agreeing | (values[peer] >= least -> ONLY(peer) : 0) } skip

inline queueRead(anAsker, aContext) {
    me.reads.asker[me.readCount] = anAsker; me.reads.context[me.readCount] = aContext; me.readCount++
}

/* The node's reader may run once it has applied `anIndex`. */
inline finishRead(aContext, anIndex) {
    compose(READ_REPLY, n); out.term = 0; out.round = aContext; out.index = anIndex;
    reported();
    checkNoStaleRead(aContext, anIndex)
}

/* Every read has a context that no read has had before, not even before a restart. */
inline RequestRead(aContext) {
    when(me.leader != NONE && aContext == contexts + 1); took(RequestRead);
    contexts++; mustSee[contexts] = chosenLast;
    if
    :: me.role == LEADER -> queueRead(n, contexts)
    :: else -> compose(READ_REQUEST, me.leader); out.round = contexts; send()
    fi
}

/* A request shows that its sender was in this term after the read began. If the two are a quorum, no round is needed. */
inline onReadRequest() {
    if
    :: COMMITTED_IN_TERM && QUORUM(me.config, ONLY(n) | ONLY(msg.sender)) -> took(ReadWithoutRound);
        compose(READ_REPLY, msg.sender); out.round = msg.round; out.index = MAYBE_COMMITTED;
        out.flag = (out.index > me.commit); send()
    :: else -> queueRead(msg.sender, msg.round)
    fi
}

/* A reply with an uncommitted index has no result yet. The code keeps such a reply until it has committed that index,
 * which is the same as receiving the reply again. */
inline onReadReply() {
    if
    :: msg.flag && msg.sender == me.leader -> learnStored(msg.index)
    :: else
    fi;
    if
    :: !msg.flag || (msg.sender == me.leader && msg.index <= me.commit) ->
        took(ReadOnFollower); finishRead(msg.round, msg.index)
    :: else -> took(HoldRead)
    fi
}

/* A read is confirmed when a quorum has echoed its round or a later one, and its index is committed. */
inline confirmReads() {
    do
    :: whoReached(me.echo, me.reads.round[0]);
        if
        :: me.reads.round[0] == 0 || !QUORUM(me.config, agreeing) || me.reads.index[0] > me.commit -> break
        :: else
        fi;
        if
        :: me.reads.asker[0] == n -> took(ReadOnLeader); finishRead(me.reads.context[0], me.reads.index[0])
        :: else -> compose(READ_REPLY, me.reads.asker[0]); out.round = me.reads.context[0];
            out.index = me.reads.index[0]; send()
        fi;
        dropFirstRead()
    od
}

/* A new leader may not know all that is committed until it has committed an entry of its own term. */
inline BeginReadRound() {
    when(me.role == LEADER && me.readCount > 0 && me.reads.round[me.readCount - 1] == 0 && COMMITTED_IN_TERM);
    took(BeginReadRound);
    me.round++; me.echo[n] = me.round;
    for (slot : 0 .. me.readCount - 1) {
        if
        :: me.reads.round[slot] == 0 -> me.reads.round[slot] = me.round; me.reads.index[slot] = MAYBE_COMMITTED
        :: else
        fi
    }
    confirmReads()
}

/* ---- Replication: the leader (3.5, 3.6.2) ---- */

inline Propose(command) {
    when(me.role == LEADER && me.target == NONE && command < 0); took(Propose);
    append(me.term, command)
}

/* A leader may send any part of its log, saved or not, to any peer at any time, or never. This freedom covers probing,
 * batching, flow control, retransmission and thrifty replication. */
inline SendAppend(p, previous, howMany, aRound) {
    when(me.role == LEADER && p != n && HAS(me.peers, p) && previous + howMany <= me.last &&
        (howMany == 0 || previous >= me.base) && aRound <= me.round);
    took(SendAppend);
    if
    :: howMany > 0 && previous + howMany > me.stable -> took(SendUnsavedEntries)
    :: else
    fi;
    for (pos : 1 .. howMany) {
        payload.term[pos] = me.log.term[previous + pos]; payload.data[pos] = me.log.data[previous + pos]
    }
    compose(APPEND, p);
    out.index = previous; out.logTerm = me.log.term[previous]; out.count = howMany;
    out.commit = me.commit; out.round = aRound;
    send()
}

/* A heartbeat does not compare the logs, so it commits only what the peer has acknowledged. It may also announce how
 * much of the log is on the leader's disk. */
inline SendHeartbeat(p, isQuiet, announces) {
    when(me.role == LEADER && p != n && HAS(me.peers, p)); took(SendHeartbeat);
    compose(HEARTBEAT, p);
    out.commit = MIN(me.commit, me.match[p]); out.round = me.round; out.flag = isQuiet;
    if
    :: announces -> took(Announce); me.announced = me.stable; out.index = me.announced
    :: else
    fi;
    send()
}

/* Node `p`, which may be the leader itself, has the log on its disk up to `upTo`. The leader commits the highest index
 * that a quorum has, but only if that entry is of its own term (3.6.2). */
inline acknowledged(p, upTo) {
    me.match[p] = MAX(me.match[p], upTo);
    goal = (upTo > me.commit -> me.last : me.commit);
    do
    :: whoReached(me.match, goal);
        if
        :: goal == me.commit || QUORUM(me.config, agreeing) -> break
        :: else -> goal--
        fi
    od;
    if
    :: goal > me.commit && me.log.term[goal] == me.term -> took(Commit); commitTo(goal)
    :: else
    fi
}

/* A rejection also shows that the peer follows this leader, so it counts for check-quorum and for reads. */
inline onReply() {
    me.heard = me.heard | ONLY(msg.sender);
    verified = me.commit;
    if
    :: msg.kind == APPEND_REPLY && msg.flag -> took(CountAcknowledgement); acknowledged(msg.sender, msg.index)
    :: else
    fi;
    if
    :: msg.round > me.echo[msg.sender] -> took(CountEcho); me.echo[msg.sender] = msg.round; confirmReads()
    :: else
    fi;
    if
    :: msg.kind == APPEND_REPLY && msg.sender == me.target -> urgeTarget()
    :: else
    fi;
    if
    :: me.commit > verified -> confirmReads(); leaveJoint()
    :: else
    fi
}

/* ---- Replication: the follower (3.5) ---- */

#define LOG_MATCHES (msg.index <= me.last && me.log.term[msg.index] == msg.logTerm)

inline answerAppend(isAccepted, upTo) {
    compose(APPEND_REPLY, msg.sender); out.flag = isAccepted; out.index = upTo; out.round = msg.round;
    send()
}

/* The log is cut only where an entry differs, so that a late append does not undo a later one. */
inline storeEntries() {
    for (at : 1 .. msg.count) {
        verified = msg.index + at;
        if
        :: verified <= me.last && me.log.term[verified] != payload.term[at] ->
            took(Truncate); cut(me, verified - 1); me.stable = MIN(me.stable, me.last); findConfiguration()
        :: else
        fi;
        if
        :: verified > me.last -> append(payload.term[at], payload.data[at])
        :: else
        fi
    }
}

inline onAppend() {
    if
    :: me.snapshot != 0
    :: me.snapshot == 0 && msg.index < me.commit -> took(AnswerLateAppend); answerAppend(true, me.commit)
    :: me.snapshot == 0 && msg.index >= me.commit && !LOG_MATCHES -> took(RejectAppend); answerAppend(false, 0)
    :: else ->
        took(AcceptAppend);
        storeEntries();
        verified = msg.index + msg.count;
        goal = MIN(msg.commit, verified); commitTo(goal);
        answerAppend(true, verified)
    fi
}

inline onHeartbeat() {
    took(AcceptHeartbeat);
    invariant(NoLostAcknowledgement, msg.commit <= me.last);
    goal = (me.snapshot == 0 -> msg.commit : 0); commitTo(goal);
    learnStored(msg.index);
    if
    :: !msg.flag -> compose(HEARTBEAT_REPLY, msg.sender); out.round = msg.round; send()
    :: else
    fi
}

/* ---- Snapshots (5.1, 5.3) ----
 * A snapshot is the state after some committed entries, so it stands for a prefix of `chosen`. */

inline Compact(upTo) {
    when(me.base < upTo && upTo <= MIN(me.applied, me.disk.commit)); took(Compact);
    me.base = upTo
}

/* A transfer is slow, so it may finish after its sender has lost the leadership of `aTerm`. */
inline SendSnapshot(p, aTerm, upTo) {
    when(elected[aTerm] == n && p != n && 0 < upTo && upTo <= chosenLast && chosen.term[upTo] <= aTerm &&
        (me.role != LEADER || me.term != aTerm || upTo <= me.commit));
    took(SendSnapshot);
    compose(SNAPSHOT, p); out.term = aTerm; out.index = upTo; out.logTerm = chosen.term[upTo];
    created(); transmit()
}

inline onSnapshot() {
    if
    :: me.snapshot != 0
    :: else ->
        if
        :: msg.index <= me.commit -> took(SkipOldSnapshot)
        :: msg.index > me.commit && LOG_MATCHES -> took(CommitBySnapshot); commitTo(msg.index)
        :: else -> took(AcceptSnapshot); me.snapshot = msg.index
        fi;
        verified = MAX(me.commit, msg.index); answerAppend(true, verified)
    fi
}

/* ---- Receiving a message (3.3) ---- */

#define IS_REQUEST_FOR_VOTE (msg.kind == PRE_VOTE_REQUEST || msg.kind == VOTE_REQUEST)
#define IS_VOTE (msg.kind == PRE_VOTE_REPLY || msg.kind == VOTE_REPLY)
#define IS_REPLY (msg.kind == APPEND_REPLY || msg.kind == HEARTBEAT_REPLY)
#define FROM_LEADER (msg.kind == APPEND || msg.kind == HEARTBEAT || msg.kind == SNAPSHOT)

/* A leader or candidate need not be a member, as the receiver's configuration may be old (4.2.1). Others must be. */
#define FROM_STRANGER ( \
    ((IS_VOTE || msg.kind == READ_REQUEST || (IS_REPLY && msg.term > me.term)) && \
        !HAS(MEMBERS(me.config), msg.sender)) || \
    (IS_REPLY && msg.term == me.term && me.role == LEADER && !HAS(me.peers, msg.sender)))
#define FOR_EARLIER_LIFE (msg.kind == READ_REPLY && msg.round <= me.oldContexts)
#define DISRUPTS_LEADER (CHECK_QUORUM && IS_REQUEST_FOR_VOTE && !msg.flag && msg.term > me.term && \
    HEARS_LEADER && me.leader != msg.sender)
/* The term of a pre-vote has not begun yet. */
#define RAISES_TERM (msg.term > me.term && msg.kind != PRE_VOTE_REQUEST && !(msg.kind == PRE_VOTE_REPLY && msg.flag))

/* A request of an older term is refused, which tells its sender the current term. */
inline onOldTerm() {
    took(ReceiveOldTerm);
    if
    :: msg.kind == PRE_VOTE_REQUEST -> compose(PRE_VOTE_REPLY, msg.sender); send()
    :: msg.kind == VOTE_REQUEST -> compose(VOTE_REPLY, msg.sender); send()
    :: msg.kind == HEARTBEAT -> compose(HEARTBEAT_REPLY, msg.sender); send()
    :: msg.kind == APPEND || msg.kind == SNAPSHOT -> compose(APPEND_REPLY, msg.sender); send()
    :: else
    fi
}

inline dispatch() {
    if
    :: FROM_LEADER ->
        invariant(ElectionSafety, me.leader == NONE || me.leader == msg.sender);
        become(FOLLOWER, me.term); me.leader = msg.sender
    :: else
    fi;
    if
    :: msg.kind == PRE_VOTE_REQUEST -> onPreVoteRequest()
    :: msg.kind == VOTE_REQUEST -> onVoteRequest()
    :: IS_VOTE -> onVoteReply()
    :: msg.kind == APPEND -> onAppend()
    :: msg.kind == HEARTBEAT -> onHeartbeat()
    :: msg.kind == SNAPSHOT -> onSnapshot()
    :: msg.kind == TIMEOUT_NOW -> onTimeoutNow()
    :: IS_REPLY && me.role == LEADER -> onReply()
    :: msg.kind == READ_REQUEST && me.role == LEADER -> onReadRequest()
    :: msg.kind == READ_REPLY && me.role != LEADER -> onReadReply()
    :: else
    fi
}

inline Receive() {
    when(msg.to == n); took(Receive);
    if
    :: FROM_STRANGER || FOR_EARLIER_LIFE -> took(DropMessage)
    :: else ->
        if
        :: msg.term < me.term -> onOldTerm()
        :: DISRUPTS_LEADER -> took(ProtectLeader)
        :: else ->
            if
            :: RAISES_TERM -> took(RaiseTerm); become(FOLLOWER, msg.term)
            :: else
            fi;
            dispatch()
        fi
    fi
}

/* ---- The disk ----
 * A node saves one batch (a Ready) at a time, and goes on with all other actions meanwhile. */

#define MUST_SYNC (me.term != me.disk.term || me.vote != me.disk.vote || me.stable < me.last || me.snapshot != 0)

inline BeginSave(withSync) {
    when(me.writeFrom == 0 && (withSync || !MUST_SYNC)); took(BeginSave);
    me.write.term = me.term; me.write.vote = me.vote; me.write.commit = MAX(me.commit, me.snapshot);
    me.writeSnapshot = me.snapshot; me.writeFrom = me.stable + 1;
    me.write.last = (me.snapshot == 0 -> me.last : me.stable);
    copyEntries(me.write.log, me.log, me.writeFrom, me.write.last);
    me.covered = me.held
}

/* A save reaches the disk in parts, in this order:
 *   1     the snapshot replaces the state and the log, or the entries that are to be overwritten are cut off
 *   2     the term, the vote and the commit index
 *   3...  the entries, one by one */
#define NEW_ENTRIES (me.write.last + 1 - me.writeFrom)
#define PARTS (me.writeFrom == 0 -> 0 : 2 + NEW_ENTRIES)

inline persist(parts) {
    if
    :: parts >= 1 && me.writeSnapshot != 0 ->
        cut(me.disk, 0); copyEntries(me.disk.log, chosen, 0, me.writeSnapshot);
        me.disk.last = me.writeSnapshot; me.disk.commit = me.writeSnapshot; me.base = me.writeSnapshot;
        if
        :: me.disk.term < chosen.term[me.base] -> me.disk.term = chosen.term[me.base]; me.disk.vote = NONE
        :: else
        fi
    :: parts >= 1 && NEW_ENTRIES > 0 -> cut(me.disk, me.writeFrom - 1)
    :: else
    fi;
    if
    :: parts >= 2 -> me.disk.term = me.write.term; me.disk.vote = me.write.vote; me.disk.commit = me.write.commit
    :: else
    fi;
    if
    :: parts >= 3 ->
        me.disk.last = me.writeFrom + parts - 3; copyEntries(me.disk.log, me.write.log, me.writeFrom, me.disk.last)
    :: else
    fi;
    me.disk.commit = MIN(me.disk.commit, me.disk.last)
}

inline forgetSave() {
    for (pos : me.writeFrom .. me.write.last) { me.write.log.term[pos] = 0; me.write.log.data[pos] = 0 }
    me.write.term = 0; me.write.vote = NONE; me.write.commit = 0; me.write.last = 0;
    me.writeFrom = 0; me.writeSnapshot = 0; me.covered = 0
}

inline releaseMessages() {
    for (slot : 0 .. me.held - 1) {
        takeFromOutbox(slot);
        if
        :: slot < me.covered -> transmit()
        :: else -> putInOutbox(slot - me.covered, out)
        fi
    }
    me.held = me.held - me.covered
}

inline loadLog() {
    cut(me, 0); copyEntries(me.log, me.disk.log, 0, me.disk.last);
    me.last = me.disk.last; me.stable = me.last; me.snapshot = 0;
    findConfiguration();
    for (at : 1 .. me.last) { checkLogMatching(at) }
}

inline EndSave() {
    when(me.writeFrom != 0); took(EndSave);
    goal = PARTS; persist(goal);
    if
    :: me.writeSnapshot != 0 -> took(InstallSnapshot); loadLog(); commitTo(me.base); me.applied = me.base
    :: me.writeSnapshot == 0 && me.stable + 1 == me.writeFrom ->
        do /* Entries that a newer leader has replaced during the save do not count. */
        :: me.stable < MIN(me.last, me.write.last) && SAME(me.log, me.write.log, me.stable + 1) -> me.stable++
        :: else -> break
        od;
        if
        :: me.stable < me.write.last -> took(SaveReplacedEntries)
        :: else
        fi
    :: else
    fi;
    releaseMessages();
    if
    :: me.role == LEADER && NEW_ENTRIES > 0 ->
        verified = me.commit;
        acknowledged(n, me.stable);
        if
        :: me.commit > verified -> confirmReads(); leaveJoint()
        :: else
        fi
    :: me.role == FOLLOWER -> commitOnFollower()
    :: me.role == CANDIDATE && me.disk.term == me.term -> countVote(n, true)
    :: else
    fi;
    forgetSave()
}

/* The node crashes when `parts` of its save have reached the disk, and restarts. A node that stays down is one that
 * takes no more steps. The commit index and the state machine are not synced, so both may fall back to the snapshot. */
inline Crash(parts, aCommit, anApplied) {
    when(parts <= PARTS); took(Crash);
    if
    :: parts == 0 && MUST_SYNC -> took(LoseUnsavedState)
    :: 0 < parts && parts < PARTS -> took(TearSave)
    :: else
    fi;
    persist(parts); forgetSave();
    for (slot : 0 .. me.held - 1) { putInOutbox(slot, blank) }
    me.held = 0;
    become(FOLLOWER, me.disk.term); me.vote = me.disk.vote; me.announced = 0; me.oldContexts = contexts;
    loadLog();
    goal = MAX(me.base, MIN(aCommit, me.disk.commit)); me.commit = 0; commitTo(goal);
    me.applied = MAX(me.base, MIN(anApplied, me.commit))
}

/* ---- The initial state ---- */

/* The members of the first configuration know it. All other nodes may join later. */
inline Bootstrap(c) {
    for (pos : 1 .. ALL) { cardinality[pos] = cardinality[pos >> 1] + (pos & 1) }
    chosen.data[0] = c;
    for (n : 1 .. NODES) {
        me.config = (HAS(MEMBERS(c), n) -> c : 0); me.log.data[0] = me.config; me.disk.log.data[0] = me.config
    }
    n = NONE
}
