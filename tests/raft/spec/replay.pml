/* Trace validation: replays a trace of raft/core, which recorder.py has written, against raft.pml.
 *
 * A line of the trace is a name and numbers, of which the first is the node. A name with a capital letter is an action,
 * which must be enabled. Apply also lists its entries. The other lines say what the code did, and the specification must
 * have done the same:
 *
 *   waits     the election timer has fired, but the node may not campaign
 *   tells     this configuration is in force at this index, for a snapshot or a compaction
 *   created   the step created this message, or this result of a read
 *   leaves    this message may enter the network now, or this result of a read may reach the driver
 *   saves     the save that has just begun has these entries
 *   state     the node's state after the step, which has created no other messages
 *
 * There is only one path, so Spin never backtracks, and the state can be `hidden` from its search. */

#define NODES 10
#define TERMS 4096
#define LOG 8192
#define OUTBOX 2048
#define READS 4096
#define NUMBER int
#define SET int
#define DATA int
#define STATE hidden

hidden int PRE_VOTE, CHECK_QUORUM, holds, first, second, third, fourth, listed;

c_decl {
\#include "replay.h"
}

#define IDENTIFY(m) identify(payload.term, payload.data, \
    m.kind, m.sender, m.to, m.flag, m.term, m.index, m.logTerm, m.commit, m.round, m.count)

#define when(condition) holds = (condition); c_code { if (!holds) reject("the action is not enabled"); }
#define took(name) c_code { COUNT(#name) }
#define created() c_code { add_created(IDENTIFY(out)); }
#define transmit() c_code { add_to_network(IDENTIFY(out)); }
#define reported() created(); transmit()

#include "raft.pml"

#define line(name) c_expr { (step_is)(#name) } /* without the parentheses, Spin suspects a side effect */
#define read(variable) c_code { variable = read_number(); }
#define same(what, value) holds = (value); c_code { compare(what, holds); }

inline readMessage() {
    read(msg.kind); read(msg.sender); read(msg.to); read(msg.flag); read(msg.term);
    read(msg.index); read(msg.logTerm); read(msg.commit); read(msg.round); read(msg.count);
    for (listed : 1 .. msg.count) { read(payload.term[listed]); read(payload.data[listed]) }
}

inline sameEntries(entries, low, high) {
    same("the number of entries", high + 1 - low);
    for (listed : low .. high) {
        same("an entry's index", listed); same("an entry's term", entries.term[listed]);
        same("an entry's data", entries.data[listed])
    }
}

inline sameConfigurationAt(i) {
    do
    :: i > 0 && !IS_CONFIGURATION(me.log.data[i]) -> i--
    :: else -> break
    od;
    same("the configuration", me.log.data[i])
}

inline sameState() {
    c_code { require_all_matched(); };
    same("the term", me.term); same("the vote", me.vote); same("the role", me.role); same("the leader", me.leader);
    same("the contact with the leader", me.contact);
    same("the last index", me.last); same("the last term", me.log.term[me.last]);
    same("the stable index", me.stable); same("the commit index", me.commit); same("the applied index", me.applied);
    same("the pending snapshot", me.snapshot); same("the announced index", me.announced);
    same("the configuration", me.config);
    same("the saved term", me.disk.term); same("the saved vote", me.disk.vote);
    same("the set of votes", me.granted); same("the set of refusals", me.refused);
    same("the transfer's target", me.target); same("the read round", me.round);
    same("the number of reads", me.readCount); same("the set of peers", me.peers);
    for (listed : 1 .. NODES) {
        if
        :: HAS(me.peers, listed) ->
            same("a match index", me.match[listed]); same("an echoed round", me.echo[listed]);
            same("whether a peer was heard", HAS(me.heard, listed))
        :: else
        fi
    }
}

active proctype replay() {
    atomic {
        d_step {
            c_code { atexit(print_counters); atexit(print_position); read_line(); };
            when(line(Bootstrap));
            read(PRE_VOTE); read(CHECK_QUORUM); read(first); Bootstrap(first)
        }
        do
        :: c_code { read_line(); n = read_number(); };
            if
            :: d_step { line(state); sameState(); skip }
            :: d_step { line(created); readMessage(); c_code { match_created(IDENTIFY(msg)); } }
            :: d_step { line(leaves); readMessage(); c_code { require_in_network(IDENTIFY(msg)); } }
            :: d_step { line(saves); same("the snapshot", me.writeSnapshot);
                sameEntries(me.write.log, me.writeFrom, me.write.last); skip }
            :: d_step { line(Apply); fourth = me.applied + 1; read(first); Apply(first);
                sameEntries(me.log, fourth, me.applied); skip }
            :: d_step { line(Receive); readMessage(); c_code { require_in_network(IDENTIFY(msg)); }; Receive(); skip }
            :: d_step { line(BeginSave); read(first); BeginSave(first) }
            :: d_step { line(EndSave); EndSave() }
            :: d_step { line(SendAppend); read(first); read(second); read(third); read(fourth);
                SendAppend(first, second, third, fourth); skip }
            :: d_step { line(SendHeartbeat); read(first); read(second); read(third);
                SendHeartbeat(first, second, third); skip }
            :: d_step { line(Propose); read(first); Propose(first); skip }
            :: d_step { line(RequestRead); read(first); RequestRead(first); skip }
            :: d_step { line(BeginReadRound); BeginReadRound(); skip }
            :: d_step { line(waits); same("whether the node may campaign", MAY_CAMPAIGN) }
            :: d_step { line(tells); read(first); sameConfigurationAt(first) }
            :: d_step { line(LeaderSilent); LeaderSilent() }
            :: d_step { line(LeaderUnreachable); LeaderUnreachable() }
            :: d_step { line(GiveWay); GiveWay(); skip }
            :: d_step { line(Timeout); Timeout(); skip }
            :: d_step { line(RequestVote); read(first); read(second); RequestVote(first, second); skip }
            :: d_step { line(CheckQuorum); CheckQuorum(); skip }
            :: d_step { line(StartTransfer); read(first); StartTransfer(first); skip }
            :: d_step { line(AbortTransfer); AbortTransfer(); skip }
            :: d_step { line(ChangeMembers); read(first); read(second); ChangeMembers(first, second) }
            :: d_step { line(ForgetPeer); read(first); ForgetPeer(first) }
            :: d_step { line(Compact); read(first); Compact(first) }
            :: d_step { line(SendSnapshot); read(first); read(second); read(third); SendSnapshot(first, second, third) }
            :: d_step { line(Crash); read(first); read(second); read(third); Crash(first, second, third) }
            :: else -> c_code { reject("there is no such action"); }
            fi
        od
    }
}
