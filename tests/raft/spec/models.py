"""The model check: the bounds within which explore.pml searches, and bugs that the search must find."""

import os
import re
import subprocess
from collections import Counter
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.raft.spec import spin


@dataclass(frozen=True, kw_only=True)
class Model:
    """Each field is a macro of explore.pml. Every model loses messages without limit."""

    nodes: int = 3
    voters: int = 3  # voters in the first configuration; the other nodes may join
    learners: int = 0  # learners in the first configuration
    max_term: int
    max_log: int  # the most entries in a log, including no-ops and configurations
    crashes: bool = True  # whether nodes may crash, any number of times
    commands: bool = False  # whether leaders append commands as well as their no-ops
    delayed: int = 0  # how many messages may be delayed and repeated at one time
    delays_any_kind: bool = True  # if False, only replies to heartbeats are delayed
    slow_disks: int = 0  # how many nodes have saves that overlap with other steps, and that a crash can interrupt
    max_held: int = 1  # how many messages of one node may wait for a save
    pre_vote: bool = False
    check_quorum: bool = False  # also enables fast failover, and ignoring candidates while a leader is heard
    transfers: bool = False
    announces: bool = False  # a leader announces its stored index, so that followers commit by themselves
    max_reads: int = 0
    follower_reads: bool = True
    changes: int = 0  # the number of membership changes
    learners_too: bool = False  # whether a membership change may involve learners
    snapshots: bool = False

    def definitions(self) -> list[str]:
        voters = 2**self.voters - 1
        learners = (2**self.learners - 1) << self.voters
        values = {**asdict(self), "first_configuration": voters | learners << 2 * self.nodes}
        del values["voters"], values["learners"]
        return [f"{name.upper()}={value:d}" for name, value in values.items()]


MODELS = {
    "small": Model(max_term=2, max_log=1),
    "terms": Model(max_term=4, max_log=2),
    "logs": Model(max_term=2, max_log=3, commands=True),
    "elections": Model(max_term=2, max_log=2, pre_vote=True, check_quorum=True, transfers=True),
    "votes": Model(max_term=1, max_log=1, slow_disks=3),
    "disk": Model(max_term=2, max_log=2, slow_disks=1),
    "network": Model(max_term=2, max_log=1, delayed=1),
    "reads": Model(max_term=2, max_log=2, max_reads=1),
    "late-reads": Model(nodes=2, voters=2, max_term=1, max_log=2, commands=True, max_reads=2, delayed=1),
    "echoes": Model(
        max_term=2, max_log=2, max_reads=1, follower_reads=False, delayed=1, delays_any_kind=False, crashes=False
    ),
    "announcements": Model(max_term=3, max_log=2, announces=True),
    "announced-reads": Model(max_term=1, max_log=2, commands=True, announces=True, max_reads=1),
    "announced-disks": Model(nodes=2, voters=2, max_term=2, max_log=2, announces=True, slow_disks=2),
    "announced-members": Model(max_term=2, max_log=3, announces=True, changes=1),
    "announced-terms": Model(max_term=2, max_log=1, announces=True, slow_disks=1),
    "announced-joint": Model(voters=2, learners=1, max_term=1, max_log=2, announces=True, changes=1),
    "members": Model(max_term=2, max_log=3, changes=1),
    "learners": Model(nodes=4, learners=1, max_term=2, max_log=2),
    "joins": Model(voters=2, max_term=2, max_log=3, changes=1, learners_too=True),
    "promotions": Model(voters=2, learners=1, max_term=2, max_log=3, changes=1),
    "snapshots": Model(max_term=2, max_log=2, commands=True, snapshots=True),
    "installs": Model(nodes=2, voters=1, learners=1, max_term=2, max_log=2, snapshots=True, slow_disks=2),
}


# The actions and outcomes that each model must reach. Its search fails if one of them never occurs.
REQUIRED = {
    "small": ["Commit", "Truncate"],
    "terms": ["Commit", "Truncate", "RejectAppend"],
    "logs": ["Propose", "Truncate", "AnswerLateAppend"],
    "elections": ["GrantPreVote", "ProtectLeader", "LoseQuorum", "LeaderUnreachable", "GiveWay", "TakeOver"],
    "votes": ["GrantVote", "LoseUnsavedState", "TearSave"],
    "disk": ["SendUnsavedEntries", "SaveReplacedEntries", "TearSave"],
    "network": ["ReceiveOldTerm", "AnswerLateAppend"],
    "reads": ["ReadOnLeader", "ReadOnFollower", "ReadWithoutRound"],
    "late-reads": ["ReadOnFollower", "DropMessage"],
    "echoes": ["CountEcho", "ReadOnLeader", "ReceiveOldTerm"],
    "announcements": ["CommitOnFollower", "Truncate"],
    "announced-reads": ["CommitOnFollower", "HoldRead", "ReadOnFollower", "ReadOnLeader"],
    "announced-disks": ["CommitOnFollower", "LoseUnsavedState"],
    "announced-members": ["CommitOnFollower", "LeaveJoint"],
    "announced-terms": ["CommitOnFollower", "SendUnsavedEntries", "Truncate"],
    "announced-joint": ["CommitOnFollower", "EnterJoint"],
    "members": ["EnterJoint", "LeaveJoint", "ForgetPeer"],
    "learners": ["Commit", "Truncate"],
    "joins": ["ChangeLearners", "EnterJoint", "LeaveJoint"],
    "promotions": ["EnterJoint", "LeaveJoint"],
    "snapshots": ["Compact", "InstallSnapshot", "CommitBySnapshot", "SkipOldSnapshot"],
    "installs": ["InstallSnapshot", "TearSave"],
}


@dataclass(frozen=True)
class Bug:
    """A known bug of Raft implementations, as a change to the text of raft.pml."""

    model: str
    violates: str
    old: str
    new: str

    def planted(self) -> str:
        assert spin.SPECIFICATION.count(self.old) == 1, f"raft.pml must contain this text once: {self.old}"
        return spin.SPECIFICATION.replace(self.old, self.new)


EITHER_MAJORITY = ("&& (OUTGOING(c) == 0 || MAJORITY(OUTGOING(c), set))", "|| MAJORITY(OUTGOING(c), set)")
BUGS = {
    "older-term-commits-by-counting": Bug(
        "terms", "LeaderCompleteness", "goal > me.commit && me.log.term[goal] == me.term", "goal > me.commit"
    ),
    "vote-is-not-durable": Bug(
        "votes",
        "ElectionSafety",
        ":: WAITS_FOR_SAVE ->",
        ":: WAITS_FOR_SAVE && out.kind != VOTE_REPLY ->",
    ),
    "change-without-joint-phase": Bug(
        "members",
        "LeaderCompleteness",
        "CONFIGURATION(voters, VOTERS(me.config), learners)",
        "CONFIGURATION(voters, 0, learners)",
    ),
    "read-before-first-commit": Bug("reads", "NoStaleRead", "== 0 && COMMITTED_IN_TERM);", "== 0);"),
    "read-without-confirmation": Bug(
        "reads", "NoStaleRead", "me.reads.round[0] == 0 || !QUORUM(me.config, agreeing)", "me.reads.round[0] == 0"
    ),
    "follower-read-before-first-commit": Bug("reads", "NoStaleRead", ":: COMMITTED_IN_TERM && QUORUM(", ":: QUORUM("),
    "old-echo-confirms-a-read": Bug(
        "echoes",
        "NoStaleRead",
        "msg.round > me.echo[msg.sender] -> took(CountEcho); me.echo[msg.sender] = msg.round",
        "me.round > me.echo[msg.sender] -> took(CountEcho); me.echo[msg.sender] = me.round",
    ),
    "read-ignores-announced-entries": Bug(
        "announced-reads", "NoStaleRead", "MAX(me.commit, me.announced)", "me.commit"
    ),
    "follower-commits-other-entries": Bug(
        "announcements", "StateMachineSafety", "me.log.term[goal] == me.term &&\n", "\n"
    ),
    "announcement-survives-its-term": Bug(
        "announced-terms", "DurableCommit", "me.vote = NONE; me.announced = 0", "me.vote = NONE"
    ),
    "pair-ignores-outgoing-voters": Bug(
        "announced-joint",
        "DurableCommit",
        "QUORUM(me.config, ONLY(n) | ONLY(me.leader))",
        "MAJORITY(VOTERS(me.config), ONLY(n) | ONLY(me.leader))",
    ),
    "learners-count": Bug(
        "learners",
        "StateMachineSafety",
        "goal == me.commit || QUORUM(me.config, agreeing)",
        "goal == me.commit || 2 * cardinality[agreeing] > cardinality[VOTERS(me.config)]",
    ),
    "either-majority-after-a-join": Bug("joins", "ElectionSafety", *EITHER_MAJORITY),
    "either-majority-after-a-promotion": Bug("promotions", "ElectionSafety", *EITHER_MAJORITY),
    "snapshot-is-acknowledged-early": Bug(
        "installs",
        "NoLostAcknowledgement",
        ":: WAITS_FOR_SAVE ->",
        ":: WAITS_FOR_SAVE && me.snapshot == 0 ->",
    ),
    # These bugs complete the list, so that every invariant is violated by at least one bug.
    "append-carries-other-entries": Bug("logs", "LogMatching", "me.log.data[previous + pos]", "me.log.data[pos]"),
    "commit-of-unverified-entries": Bug(
        "small", "StateMachineSafety", "MIN(msg.commit, verified)", "MIN(msg.commit, me.last)"
    ),
    "heartbeat-ignores-match-index": Bug("small", "NoLostAcknowledgement", "MIN(me.commit, me.match[p])", "me.commit"),
}


@dataclass(frozen=True)
class Search:
    violation: str  # the invariant that is violated, or ""
    counterexample: str
    exhaustive: bool
    states: int
    transitions: int
    seconds: float  # of CPU time
    megabytes: int
    actions: Counter[str]


def search(folder: Path, model: Model, bug: Bug | None = None, compiler: tuple[str, ...] = spin.FAST) -> Search:
    """Search the model until a violation is found or no state is left."""
    specification = bug.planted() if bug else spin.SPECIFICATION
    program = spin.build(folder, "explore.pml", model.definitions(), compiler, specification)
    table = "-w24" if compiler is spin.FAST else "-w18"  # the hash table's initial size
    before = os.times()
    output = _output(program, "-n", "-m500000", table)
    violation = spin.violation_in(output)
    seconds = os.times().children_user - before.children_user
    steps = _output(program, "-r", "-S").partition("pan:1: ")[0].splitlines() if violation else []
    return Search(
        violation,
        "\n".join([line for line in steps if re.match(r"n\d:|    \|", line)]),
        "errors: 0" in output and not re.search("Search not completed|depth too small|out of memory|MEMLIM", output),
        int(_figure("states, stored", output)),
        int(_figure("transitions", output)),
        seconds,
        round(_figure(r"memory usage \(Mbyte\)", output)),
        spin.actions_in(output),
    )


def _output(program: Path, *options: str) -> str:
    return subprocess.run([program, *options], cwd=program.parent, capture_output=True, text=True, check=False).stdout


def _figure(name: str, output: str) -> float:
    found = re.search(rf"^ *([\d.e+]+)\s+{name}", output, re.MULTILINE)
    if found is None:
        raise RuntimeError(f"the verifier has not finished:\n{output}")
    return float(found[1])
