"""Checks elections, using the members' traces (--raft-trace) and their disks after the run.

- Each term has at most one leader.
- Each member votes at most once in a term, including its vote for itself.
- A member that voted in a term and has entries of that term on disk also has the vote on disk, since votes are saved
  first.

A vote is traced, then saved, then sent. If the process exits before saving it, the vote was never sent, and the
restarted member may vote differently. So a traced vote binds only the process that cast it. A leader's vote also binds
later processes, because no member leads before its own vote is saved.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from raft.storage.dump import LogImage

VOTED = "voted for n"
CANDIDATE = "became candidate"
LEADER = "became leader"


@dataclass
class Voter:
    name: str
    trace: Iterable[str]  # lines; an empty line marks a restart
    log: LogImage | None = None


def check_votes(voters: list[Voter]) -> list[str]:
    complaints: list[str] = []
    leaders: dict[int, set[str]] = defaultdict(set)
    for voter in voters:
        votes: dict[tuple[str, int], str] = {}  # (voter, term) -> the vote that the voter may no longer change
        node = ""
        for line in voter.trace:
            if not line:
                votes = {(one, term): vote for (one, term), vote in votes.items() if one in leaders[term]}
                continue
            event = json.loads(line)
            node = event["node"]
            term = event["term"]
            fact = event["fact"]
            if fact == LEADER:
                leaders[term].add(node)
            elif fact == CANDIDATE or fact.startswith(VOTED):
                vote = node if fact == CANDIDATE else fact.removeprefix(VOTED)
                first = votes.setdefault((node, term), vote)
                if vote != first:
                    complaints.append(f"{voter.name} voted in term {term} for {first} and {vote}")
        # Check only the member's last node ID. The log of an earlier ID was lost when the member was replaced.
        if voter.log is not None:
            complaints += _forgotten(voter.name, votes.get((node, voter.log.last_term)), voter.log)
    for term, nodes in sorted(leaders.items()):
        if len(nodes) > 1:
            complaints.append(f"term {term} was led by {sorted(nodes)}")
    return complaints if leaders else [*complaints, "nobody has ever led"]


def _forgotten(name: str, vote: str | None, log: LogImage) -> list[str]:
    """Check the term and vote on a member's disk. `vote` is its traced vote in the term of its last entry."""
    state = log.hard_state
    if state.term < log.last_term:
        return [f"{name} has entries of term {log.last_term} on its disk, and remembers term {state.term}"]
    if state.term == log.last_term and vote is not None and vote != f"{state.vote:x}":
        return [f"{name} voted in term {state.term} for {vote}, and remembers {state.vote:x}"]
    return []
