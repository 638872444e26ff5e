"""The model check: the bounds within which explore.pml searches, and bugs that the search must find."""

import os
import re
import subprocess
from collections import Counter
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.spec import spin


@dataclass(frozen=True, kw_only=True)
class Model:
    """Each field is a macro of explore.pml. Every model has crashes without limit, and lost messages."""

    nodes: int = 3
    voters: int = 3  # in the first configuration; the other nodes may join
    max_term: int
    max_log: int  # entries, including no-ops and configurations
    commands: bool = False  # leaders append commands, and not only their no-ops
    delayed: int = 0  # messages that may be delayed and repeated at one time
    slow_disks: int = 0  # nodes whose saves overlap with other steps, and are interrupted by crashes
    max_held: int = 1  # messages of one node that wait for a save
    pre_vote: bool = False
    check_quorum: bool = False  # with the protection of a leader that was heard, and fast failover
    transfers: bool = False
    max_reads: int = 0
    changes: int = 0  # of the members
    learners_too: bool = False  # a change may have learners
    snapshots: bool = False

    def definitions(self) -> list[str]:
        values = {**asdict(self), "first_configuration": 2**self.voters - 1}
        del values["voters"]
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
    "members": Model(max_term=2, max_log=3, changes=1),
    "learners": Model(voters=1, max_term=1, max_log=4, changes=2, learners_too=True),
    "snapshots": Model(max_term=2, max_log=2, commands=True, snapshots=True),
    "installs": Model(nodes=2, voters=2, max_term=2, max_log=2, snapshots=True, slow_disks=2),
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
    # With these, each invariant is violated by some bug.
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
