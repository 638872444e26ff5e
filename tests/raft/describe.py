"""Formats Raft's messages and entries as one line of text, for scripts and simulations.

A node is written as n<id in hex>, and a log position as index@term.
"""

from raft.core.describe import configuration, node
from raft.core.progress import ProgressState
from raft.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Forward,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    Message,
    ReadIndex,
    ReadIndexResponse,
    RequestVote,
    RequestVoteResponse,
)
from raft.types import Entry, EntryKind, Role

__all__ = ["ROLES", "STATES", "body", "configuration", "entries", "message", "node"]

ROLES = {
    Role.FOLLOWER: "follower",
    Role.PRE_CANDIDATE: "pre-candidate",
    Role.CANDIDATE: "candidate",
    Role.LEADER: "leader",
}
STATES = {ProgressState.PROBE: "probe", ProgressState.REPLICATE: "replicate", ProgressState.SNAPSHOT: "snapshot"}


def entry(value: Entry) -> str:
    position = f"{value.index}@{value.term}"
    if value.kind is EntryKind.COMMAND:
        return position
    return f"{position} {value.kind.name.lower()}"


def entries(values: list[Entry]) -> str:
    if len(values) > 4:
        return f"[{entry(values[0])} .. {entry(values[-1])}]"
    return "[" + ", ".join([entry(value) for value in values]) + "]"


def message(m: Message) -> str:
    return f"{node(m.sender)} -> {node(m.to)} {body(m)}"


def body(m: Message) -> str:
    """Describe a message without its sender and receiver. Fields that are 0 or false are left out."""
    words = [type(m).__name__, f"term={m.term}"]
    if isinstance(m, (RequestVote, RequestVoteResponse)):
        if m.pre_vote:
            words[0] = type(m).__name__.replace("RequestVote", "RequestPreVote")
        words.append(_vote(m))
    elif isinstance(m, AppendEntries):
        words.append(f"prev={m.prev_index}@{m.prev_term} {entries(m.entries)} commit={m.commit}")
    elif isinstance(m, AppendEntriesResponse):
        words.append(
            f"rejected={m.rejected_index} hint={m.match_index}@{m.hint_term}"
            if m.rejected
            else f"match={m.match_index}"
        )
    elif isinstance(m, Heartbeat):
        words.append(f"commit={m.commit}" + (" quiet" if m.quiet else ""))
        if m.stored_index:
            words.append(f"stored={m.stored_index}")
    else:
        words += _rare(m)
    if isinstance(m, (AppendEntries, AppendEntriesResponse, Heartbeat, HeartbeatResponse)) and m.read_round:
        words.append(f"round={m.read_round}")
    if isinstance(m, (AppendEntries, Heartbeat)) and m.replicated_index:
        words.append(f"replicated={m.replicated_index}")
    return " ".join(words)


def _rare(m: Message) -> list[str]:
    if isinstance(m, InstallSnapshot):
        return [f"snapshot={m.index}@{m.snapshot_term} {configuration(m.configuration)}"]
    if isinstance(m, ReadIndexResponse):
        return [f"index={m.index} context={m.context}" + (" uncommitted" if m.uncommitted else "")]
    if isinstance(m, ReadIndex):
        return [f"context={m.context}"]
    return [f"proposals={len(m.data)}"] if isinstance(m, Forward) else []


def _vote(m: RequestVote | RequestVoteResponse) -> str:
    if isinstance(m, RequestVoteResponse):
        return "granted" if m.granted else "refused"
    return f"last={m.last_index}@{m.last_term}" + (" transfer" if m.transfer else "")
