"""The errors that users of the library may have to handle.

    RaftError
    +-- ConfigError          settings that contradict each other
    +-- ProposalDropped      nothing was appended to the log
    |   +-- NotLeader        this node is not the leader; Node.change_configuration also raises it after appending
    |   +-- TooManyProposals too much is uncommitted: wait and retry
    |   +-- ChangeRefused    another membership change is in progress, or this one is invalid
    +-- Compacted            the entries asked for are no longer in the log
    +-- Stopped              the node was stopped while the caller waited
    |   +-- Forked           a Member was called in a forked child; it is also a RuntimeError
    +-- DeadlineExceeded     a call on a Member has timed out; it is also a TimeoutError
    +-- Diverged             the state of this Member differs from the majority's, so it refuses commands and reads
    +-- Removed              this Member was removed from its cluster
    +-- StorageError         the disk or its content cannot be trusted: the process must stop
        +-- Corrupt          the data is corrupt in a way that no crash can explain
        +-- UnknownFormat    the data was written by a later version
        +-- InUse            another process has the directory open
    +-- LostEntries          the log lacks entries that this node has acknowledged: it must not take part any more
    +-- MalformedMessage     a peer sent what no correct peer sends: its stream is closed
    +-- PeerRefused          a peer refuses to talk to us (wrong cluster, lost disk)

Any other error from the core is a bug and ends the process.
"""


class RaftError(Exception):
    pass


class ConfigError(RaftError):
    pass


class ProposalDropped(RaftError):
    pass


class NotLeader(ProposalDropped):
    pass


class TooManyProposals(ProposalDropped):
    pass


class ChangeRefused(ProposalDropped):
    pass


class Compacted(RaftError):
    pass


class Stopped(RaftError):
    pass


class Forked(Stopped, RuntimeError):
    pass


class DeadlineExceeded(RaftError, TimeoutError):
    outcome_unknown = False  # if true, the command or change may have taken effect, or may still do so


class Diverged(RaftError):
    pass


class Removed(RaftError):
    pass


class StorageError(RaftError):
    pass


class Corrupt(StorageError):
    pass


class UnknownFormat(StorageError):
    pass


class InUse(StorageError):
    pass


class LostEntries(RaftError):
    pass


class MalformedMessage(RaftError):
    pass


class PeerRefused(RaftError):
    pass
