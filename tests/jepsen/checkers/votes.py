"""Checks elections, using the members' traces (--raft-trace) and their disks after the run.

one leader        in each term
one vote          of each member in each term, its own candidacy included
remembered        who voted in a term and has entries of it on its disk, has the vote there too: it was saved before

A vote is traced before it is saved and sent after that. One that was not saved when its process ended has harmed
nobody, and the next process may give it to another. So a vote counts for the process that gave it, and that of a
leader for all later ones too: nobody leads before its own vote is saved.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from raft.storage.dump import LogImage

VOTED, CANDIDATE, LEADER = "voted for n", "became candidate", "became leader"


@dataclass
class Voter:
    name: str
    trace: Iterable[str]  # lines; an empty one begins another process
    log: LogImage | None = None


def check_votes(voters: list[Voter]) -> list[str]:
    complaints: list[str] = []
    leaders: dict[int, set[str]] = defaultdict(set)
    for voter in voters:
        votes: dict[tuple[str, int], str] = {}  # those that count, by who gave them, and the term
        node = ""
        for line in voter.trace:
            if not line:
                votes = {(one, term): vote for (one, term), vote in votes.items() if one in leaders[term]}
                continue
            event = json.loads(line)
            node, term, fact = event["node"], event["term"], event["fact"]
            if fact == LEADER:
                leaders[term].add(node)
            elif fact == CANDIDATE or fact.startswith(VOTED):
                vote = node if fact == CANDIDATE else fact.removeprefix(VOTED)
                first = votes.setdefault((node, term), vote)
                if vote != first:
                    complaints.append(f"{voter.name} voted in term {term} for {first} and {vote}")
        if voter.log is not None:  # of whom it was at last: one that was replaced is another
            complaints += _forgotten(voter.name, votes.get((node, voter.log.last_term)), voter.log)
    for term, nodes in sorted(leaders.items()):
        if len(nodes) > 1:
            complaints.append(f"term {term} was led by {sorted(nodes)}")
    return complaints if leaders else [*complaints, "nobody has ever led"]


def _forgotten(name: str, vote: str | None, log: LogImage) -> list[str]:
    """vote: its own in the term of its last entry."""
    state = log.hard_state
    if state.term < log.last_term:
        return [f"{name} has entries of term {log.last_term} on its disk, and remembers term {state.term}"]
    if state.term == log.last_term and vote is not None and vote != f"{state.vote:x}":
        return [f"{name} voted in term {state.term} for {vote}, and remembers {state.vote:x}"]
    return []
