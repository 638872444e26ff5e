"""Ready: everything that the core wants the driver to do, as one batch. At most one is in flight.

The order of work (thesis 10.2.1): send `messages`, resolve `reads`, save, `RawNode.saved(ready)`, send
`messages_after_save`, hand `committed` to the state machine, later `RawNode.applied(index)`. If
`applies_before_save` is true, `committed` may be handed over first, so that its clients do not wait for the fsync.

If there is a `snapshot`, do this instead of the save: wait until the state machine has applied what it was given, let
it install the snapshot in one step, call `storage.reset(index, term, configuration, context)`, and then
`storage.save(hard_state)`.
"""

from raft.messages import Message
from raft.types import Copyable, Entry, HardState, NodeId, ReadState, SnapshotMeta


class Ready(Copyable):
    __slots__ = (
        "committed",
        "entries",
        "hard_state",
        "messages",
        "messages_after_save",
        "must_sync",
        "reads",
        "snapshot",
        "snapshots_to_send",
    )

    def __init__(
        self,
        hard_state: HardState | None,
        entries: list[Entry],
        messages: list[Message],
        messages_after_save: list[Message],
        committed: list[Entry],
        reads: list[ReadState],
        must_sync: bool,
        snapshot: SnapshotMeta | None,
        snapshots_to_send: list[NodeId],
    ) -> None:
        self.hard_state = hard_state  # None when unchanged
        self.entries = entries  # to be appended, after truncating the log before the first of them
        self.messages = messages  # may be sent before the local fsync
        self.messages_after_save = messages_after_save  # votes and acknowledgements, which need the save first
        self.committed = committed  # to be applied in order; a quorum has stored them, though perhaps not this node
        self.reads = reads  # the confirmed read rounds, which need no fsync
        self.must_sync = must_sync  # term, vote or entries have changed; a new commit index alone needs no fsync
        self.snapshot = snapshot  # a snapshot to install; then `entries` and `committed` are empty
        # Members to send a snapshot to, because they need compacted entries. A member is listed again only after
        # `RawNode.snapshot_failed`, or after it has caught up and fallen behind again.
        self.snapshots_to_send = snapshots_to_send

    @property
    def applies_before_save(self) -> bool:
        """Whether there are committed entries, and all of them are already on this node's disk."""
        return bool(self.committed) and (not self.entries or self.committed[-1].index < self.entries[0].index)
