/* The model check: tries every sequence of the actions of raft.pml within the bounds that models.py defines.
 *
 * One transition is an action and what follows from it at once:
 *
 *   - SLOW_DISKS nodes begin and end a save at any time. The others save after each of their steps.
 *   - A transmitted message is lost, or received now, or put into one of DELAYED slots. From there it can be received
 *     at any later time and any number of times, until another message takes the slot.
 *   - Committed entries are applied. Without CHECK_QUORUM, a follower's election timer may fire at any time.
 *
 * A step that exceeds a bound is checked against the invariants, but the search does not continue from it. */

#define TERMS (MAX_TERM + 1)
#define LOG (MAX_LOG + 1)
#define OUTBOX (MAX_HELD + 1)
#define READS (MAX_READS + 1)
#define WIRE (MAX_HELD + MAX_READS + 2)
#define NUMBER byte
#define SET byte
#define DATA short
#define STATE

c_decl {
\#include "counters.h"
}

#define when(condition) (condition)
#define took(name) c_code { COUNT(#name) if (readtrail) print_action(#name); }
#define created() skip
#define reported() skip
#define transmit() assert(inTransit < WIRE); copyMessage(wire[inTransit], out); inTransit++

#include "raft.pml"

Message wire[WIRE]; /* the messages whose fate this transition has yet to decide */
byte inTransit;
#if DELAYED
Message delayed[DELAYED];
Log delayedPayload[DELAYED];
#endif
byte slow = (1 << SLOW_DISKS) - 1; /* a set of nodes */
byte changes;
byte x, y, z; /* the parameters that were chosen for an action */

#define UNSAVED (MUST_SYNC || me.held > 0 || me.commit != me.disk.commit)
#define OUT_OF_BOUNDS (me.term > MAX_TERM || me.last > MAX_LOG || me.held > MAX_HELD || \
    me.readCount > MAX_READS || me.round > MAX_READS)

/* An action that is not enabled leads back to the same state. */
#define try(action) if :: d_step { action; skip } :: else -> goto done fi

inline forgetMessage() {
    copyMessage(msg, blank);
    for (pos : 1 .. MAX_LOG) { payload.term[pos] = 0; payload.data[pos] = 0 }
}

inline takeFromWire() {
    copyMessage(msg, wire[0]);
    for (slot : 1 .. inTransit - 1) { copyMessage(wire[slot - 1], wire[slot]) }
    inTransit--; copyMessage(wire[inTransit], blank)
}

/* Spin's own `select` takes no expressions as bounds. */
#define choose(variable, low, high) variable = low; do :: variable < high -> variable++ :: break od

inline chooseOtherNode() { choose(x, 1, NODES - 1); x = (x < n -> x : x + 1) }

/* Any voters, and with LEARNERS_TOO any learners. ChangeMembers refuses what is not a valid configuration. */
inline chooseConfiguration() { choose(x, 1, ALL); choose(y, 0, ALL * LEARNERS_TOO) }

inline anyActionOfLeader() {
    if
    :: chooseOtherNode(); choose(y, 0, me.last); choose(z, 0, me.last - y);
        try(SendAppend(x, y, z, me.round))
    :: chooseOtherNode(); choose(y, 0, ANNOUNCES); try(SendHeartbeat(x, false, y))
    :: COMMANDS && me.last < MAX_LOG -> try(Propose(-1))
    :: d_step { CheckQuorum(); skip }
#if MAX_READS
    :: d_step { BeginReadRound(); skip }
#endif
#if TRANSFERS
    :: chooseOtherNode(); try(StartTransfer(x))
    :: d_step { AbortTransfer(); skip }
#endif
#if CHANGES
    :: changes < CHANGES && me.last < MAX_LOG -> chooseConfiguration(); try(ChangeMembers(x, y); changes++)
    :: chooseOtherNode(); try(ForgetPeer(x))
#endif
    fi
}

inline anyAction() {
    if
    :: me.term < MAX_TERM -> try(Timeout())
    :: me.role == PRE_CANDIDATE || me.role == CANDIDATE ->
        chooseOtherNode(); choose(y, 0, TRANSFERS); try(RequestVote(x, y))
    :: me.role == LEADER -> anyActionOfLeader()
    :: CRASHES -> choose(x, 0, PARTS); choose(y, me.base, me.commit); try(Crash(x, y, y))
#if CHECK_QUORUM
    :: d_step { LeaderSilent() }
    :: d_step { LeaderUnreachable() }
    :: d_step { GiveWay(); skip }
#endif
#if SLOW_DISKS
    :: HAS(slow, n) && UNSAVED && me.writeFrom == 0 -> try(BeginSave(true))
    :: d_step { EndSave(); skip }
#endif
#if MAX_READS
    :: contexts < MAX_READS && (FOLLOWER_READS || me.role == LEADER) -> try(RequestRead(contexts + 1))
#endif
#if SNAPSHOTS
    :: me.base < me.applied -> choose(x, me.base + 1, me.applied); try(Compact(x))
    :: chosenLast > 0 -> chooseOtherNode(); choose(y, 1, MAX_TERM); choose(z, 1, chosenLast);
        try(SendSnapshot(x, y, z))
#endif
#if DELAYED
    :: choose(x, 0, DELAYED - 1);
        try(delayed[x].to == n; copyMessage(wire[0], delayed[x]); inTransit = 1;
            copyEntries(payload, delayedPayload[x], 1, MAX_LOG))
#endif
    fi
}

/* Values that no action of this model reads are erased, so that they do not multiply the states. */
inline tidy() {
    if
    :: me.applied < me.commit && me.snapshot == 0 -> Apply(me.commit)
    :: else
    fi;
#if !CHECK_QUORUM
    me.heard = 0;
    if
    :: me.role == FOLLOWER && HEARS_LEADER -> LeaderSilent()
    :: else
    fi;
#endif
#if !SNAPSHOTS
    elected[me.term] = (elected[me.term] == NONE -> NONE : 1);
#endif
    skip
}

c_code {
#include "explore.h"
static State initial;
}

/* What follows a step of node `n` at once. It ends with the next message in `msg`, if there is one. */
inline settle() {
    do
    :: !HAS(slow, n) && UNSAVED && !OUT_OF_BOUNDS -> BeginSave(true); EndSave()
    :: else -> break
    od;
    tidy();
    if
    :: inTransit > 0 -> takeFromWire()
    :: else
    fi;
    skip
}

active proctype explore() {
    d_step { Bootstrap(FIRST_CONFIGURATION); c_code { initial = now; atexit(print_counters); } }
    do
    :: atomic {
        choose(n, 1, NODES);
        anyAction();
        do
        :: d_step { settle() }
            if
            :: OUT_OF_BOUNDS -> c_code { now = initial; }; break
            :: !OUT_OF_BOUNDS && msg.to == NONE -> break
            :: d_step { !OUT_OF_BOUNDS && msg.to != NONE; n = msg.to; Receive(); forgetMessage(); skip }
            /* To lose a leader's request is the same as not to send it. */
            :: d_step { !OUT_OF_BOUNDS && msg.to != NONE && !FROM_LEADER; forgetMessage(); skip }
#if DELAYED
            :: !OUT_OF_BOUNDS && msg.to != NONE && (DELAYS_ANY_KIND || msg.kind == HEARTBEAT_REPLY) ->
                choose(x, 0, DELAYED - 1); skip;
                d_step {
                    copyMessage(delayed[x], msg); copyEntries(delayedPayload[x], payload, 1, MAX_LOG);
                    forgetMessage(); skip
                }
#endif
            fi
        od;
done:   c_code { now.n = now.x = now.y = now.z = 0; if (readtrail) print_nodes(); sort_nodes(); }
    }
    od
}
