"""Changes of membership by joint consensus (thesis 4.1, 4.3).

A configuration is an entry of the log. The newest one in a log is in force as soon as it is appended, committed or not
(4.1). A change of the voters takes two entries:

    C_old --append--> C_old,new --committed under both majorities--> C_new --committed--> done
            by the leader that                    by whoever leads then, perhaps
            was asked                             another node (S-30)

While C_old,new is in force, elections and commits need a majority of the old voters and a majority of the new ones. So
C_old and C_new can never decide independently, however many members come and go at once. A change of learners does not
affect majorities and takes one entry.

There is one change at a time: the next is refused until C_new is committed, and until the leader has committed an entry
of its own term (S-29). If an entry is truncated from the log, its configuration is no longer in force.

New members get entries as soon as their configuration is appended. Removed members keep getting entries for at most one
election timeout, so that they learn of their removal. A leader that is not in C_new leads until C_new is committed,
without counting itself, and then hands over (4.2.2).
"""

from typing import Final

from raft.core import describe, transfer
from raft.core.progress import Progress
from raft.core.state import Raft, append_entries, is_voter, trace
from raft.errors import ChangeRefused, MalformedMessage, NotLeader
from raft.types import NO_NODE, Configuration, ConfigurationChange, Entry, EntryKind, Index, NodeId, Role

FORMAT: Final = 1


# The data of a CONFIGURATION entry


def encode_configuration(configuration: Configuration, context: bytes) -> bytes:
    return bytes([FORMAT]) + configuration.pack() + context


def decode_configuration(data: bytes) -> tuple[Configuration, bytes]:
    """Return the configuration and its context. Raises MalformedMessage, as the bytes may come from a peer."""
    if data[:1] != bytes([FORMAT]):
        raise MalformedMessage(f"a configuration of format {data[:1].hex() or 'none'}")
    try:
        configuration, context = Configuration.unpack(data[1:])
    except ValueError as error:
        raise MalformedMessage(str(error)) from error
    groups = (configuration.voters, configuration.learners, configuration.voters_outgoing)
    if not configuration.voters or any(NO_NODE in group or len(set(group)) < len(group) for group in groups):
        raise MalformedMessage(f"a configuration of {groups}")
    return configuration, context


def is_valid(entry: Entry) -> bool:
    """Whether the data of a CONFIGURATION entry can be decoded."""
    try:
        decode_configuration(entry.data)
    except MalformedMessage:
        return False
    return True


# Making a change


def propose(r: Raft, change: ConfigurationChange) -> Index:
    """Begin a change and return the index of its first entry. Raises NotLeader or ChangeRefused without appending
    anything.
    """
    if r.role is not Role.LEADER:
        raise NotLeader(f"n{r.node_id:x} is not the leader; leader: n{r.leader_id:x}")
    if r.transfer_target != NO_NODE:
        raise NotLeader(f"n{r.node_id:x} is transferring leadership to n{r.transfer_target:x}")
    # Wait for the first commit in our term. Before that, an older leader's change might be committed without our
    # knowledge, and its quorums might not overlap with those of our change (S-29).
    if r.log.commit_index < r.noop_index:
        raise ChangeRefused(f"n{r.node_id:x} has not committed an entry of its term yet")
    if is_pending(r):
        raise ChangeRefused(f"the change at {r.configurations[-1][0]} is still in progress")
    return _append(r, changed(r.configuration, change), change.context)


def changed(old: Configuration, change: ConfigurationChange) -> Configuration:
    """Return the configuration to append first for `change`: a joint one if the voters change. Raises ChangeRefused."""
    named = (*change.voters, *change.learners, *change.removed)
    if not named or len(set(named)) < len(named) or not all(0 < node_id < 2**64 for node_id in named):
        raise ChangeRefused(f"{change}: has no valid node IDs, or a duplicate")
    members = old.members()
    for node_id in change.removed:
        if node_id not in members:
            raise ChangeRefused(f"n{node_id:x} is not a member")
    for wanted, present in ((change.voters, old.voters), (change.learners, old.learners)):
        for node_id in wanted:
            if node_id in present:
                raise ChangeRefused(f"n{node_id:x} is already a member")
    gone = (*change.removed, *change.voters, *change.learners)
    voters = tuple([v for v in old.voters if v not in gone]) + change.voters
    learners = tuple([v for v in old.learners if v not in gone]) + change.learners
    if not voters:
        raise ChangeRefused("no voter would be left")
    new = Configuration(voters, learners)
    return new if new.voters == old.voters else Configuration(voters, learners, old.voters)


def is_pending(r: Raft) -> bool:
    """Whether the newest configuration is joint, or not known to be committed."""
    index, configuration, _ = r.configurations[-1]
    return bool(configuration.voters_outgoing) or index > r.log.commit_index


def committed(r: Raft) -> None:
    """Continue a membership change once its latest entry is committed. Called when the leader commits entries."""
    index, configuration, context = r.configurations[-1]
    if index > r.log.commit_index:
        return
    if configuration.voters_outgoing:
        _append(r, Configuration(configuration.voters, configuration.learners), context)
    elif r.node_id not in configuration.voters and r.transfer_target == NO_NODE:
        trace(r, "is no voter any more")
        transfer.transfer_leadership(r, NO_NODE)  # if nobody takes over, we step down


def tick(r: Raft) -> None:
    """Stop replicating to removed members once they know of their removal, or after an election timeout."""
    index = r.configurations[-1][0]
    for node_id, deadline in list(r.leaving.items()):
        if r.clock >= deadline or r.progress[node_id].commit_told >= index:
            del r.leaving[node_id]
            del r.progress[node_id]


# Following the configurations in the log


def appended(r: Raft, entry: Entry) -> None:
    """Put the configuration of a newly appended entry in force (4.1)."""
    configuration, context = decode_configuration(entry.data)  # `is_valid` has checked it
    _enter(r, entry.index, configuration, context)


def truncated(r: Raft, index: Index) -> None:
    """Revert the configurations whose entries were removed when the log was truncated after `index`."""
    configurations = r.configurations
    if configurations[-1][0] <= index:
        return
    while configurations[-1][0] > index:
        configurations.pop()
    r.configuration = configurations[-1][1]
    trace(r, f"is back at the configuration of {configurations[-1][0]}")


def compacted(r: Raft) -> None:
    """Drop the configurations that were superseded before the first entry of the log."""
    configurations = r.configurations
    base_index = r.log.first_index - 1
    while len(configurations) > 1 and configurations[1][0] <= base_index:
        del configurations[0]
    index, configuration, context = configurations[0]
    if index < base_index:
        configurations[0] = (base_index, configuration, context)


def in_force_at(r: Raft, index: Index) -> tuple[Configuration, bytes]:
    assert r.log.first_index - 1 <= index <= r.log.last_index, f"configuration at {index}: not in the log"
    for entry_index, configuration, context in reversed(r.configurations):
        if entry_index <= index:
            return configuration, context
    raise AssertionError(f"no configuration at {index}: {r.configurations}")


def _append(r: Raft, configuration: Configuration, context: bytes) -> Index:
    index = r.log.last_index + 1
    data = encode_configuration(configuration, context)
    append_entries(r, [Entry(index, r.term, data, EntryKind.CONFIGURATION)])
    _enter(r, index, configuration, context)
    return index


def _enter(r: Raft, index: Index, configuration: Configuration, context: bytes) -> None:
    before = r.configuration
    compacted(r)
    r.configurations.append((index, configuration, context))
    r.configuration = configuration
    if r.tracer is not None:
        trace(r, f"enters {describe.configuration(configuration)} at {index}")
    if r.role is Role.LEADER:
        _change_progress(r, before)


def _change_progress(r: Raft, before: Configuration) -> None:
    """Create a Progress for each new member.

    A removed member keeps its Progress until it knows of its removal, and the leader keeps its own while it leads.
    """
    members = r.configuration.members()
    known = before.members()
    for node_id in known:
        if node_id not in members and node_id != r.node_id:
            r.leaving[node_id] = r.clock + r.config.election_ticks
    progress: dict[NodeId, Progress] = {}
    for node_id in sorted({*members, *r.leaving, r.node_id}):
        if node_id in r.progress and (node_id in known or node_id not in members):
            progress[node_id] = r.progress[node_id]
        else:  # a new member; even if it was a member before, the state of its log is unknown
            r.leaving.pop(node_id, None)
            progress[node_id] = Progress(node_id, r.log.last_index)
            progress[node_id].recent_active = True  # give the new member time to respond before the next quorum check
    r.progress = progress
    if r.transfer_target != NO_NODE and not is_voter(r, r.transfer_target):
        trace(r, f"gives up the transfer to n{r.transfer_target:x}: it leaves")
        r.transfer_target = NO_NODE
