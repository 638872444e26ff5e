"""Handles a member that has forgotten part of its past: its disk ignored fsync, or it was reset to an older copy.

Lost log entries. The leader counts on entries that this member has acknowledged but no longer has (raft's
LostEntries). The member may have forgotten a vote too, so it could help to elect a leader that lacks acknowledged
writes. It exits, and the file DATA/lost-entries keeps a restart from voting before it hears the leader again.

A reused boot number. A leader that was elected meanwhile notices no loss, so the member catches up like
any other. But its (boot, sequence) pairs have been used before, so the cluster would drop its requests as duplicates,
and it would mistake the results of old requests for those of new ones. A restarted member therefore proposes nothing
until it has applied an entry of the current term. If the log then has requests of this member with a later (boot,
sequence) than its own, the member takes a higher boot number and exits. The next start is an ordinary one.

The *boot number* counts a member's starts, and the *sequence* counts its requests since the start. `store.seen` has the
newest pair that was applied for each member.
"""

from contextlib import suppress
from dataclasses import replace
from typing import final

from kvstore.common.fsync import sync_directory, write_synced
from kvstore.server.data.directory import LOST_ENTRIES_FILE, Identity, write_identity
from kvstore.server.members.peers import Peers, endpoints_of
from kvstore.server.replica import Replica
from raft.errors import LostEntries


class RolledBack(Exception):
    """The member must exit. The text says why and what to do."""


@final
class RollbackGuard:
    def __init__(self, replica: Replica, peers: Peers, identity: Identity) -> None:
        self._replica = replica
        self._peers = peers
        self._identity = identity
        self._has_failed = False

    def may_propose(self) -> bool:
        """Check for a reused boot number, and return whether this process has caught up and may start proposing."""
        self.check(sequence=0)  # this process has sent no request yet
        return self._is_current() and not self._has_failed

    def check(self, sequence: int) -> None:
        """Exit if the log has a request from this member that is later than `sequence`, the last one that it sent."""
        replica = self._replica
        logged_boot, logged_sequence = replica.store.seen.get(replica.member_id, (0, 0))
        if (logged_boot, logged_sequence) <= (self._identity.boot, sequence):
            return
        if self._has_failed or not self._is_current():
            return

        self._has_failed = True
        # The next start counts on from the logged boot number. If the write fails, it detects the rollback again.
        with suppress(OSError):
            write_identity(replica.config.data_dir, replace(self._identity, boot=logged_boot))
        replica.fail(
            RolledBack(
                "this member was reset to an older copy of its data directory or of its machine. It has caught up, "
                "but needs a restart to serve writes: make sure that no other copy of it runs, and start it again"
            )
        )

    def _is_current(self) -> bool:
        """Whether this member has applied an entry of the current leader's term."""
        replica = self._replica
        return bool(replica.leader_id) and replica.store.applied_term == replica.node.status().term

    def stay_out(self, error: LostEntries) -> RolledBack:
        """Mark the data directory so that the member cannot restart on it, and return the error to exit with."""
        replica = self._replica
        others = [member for member in self._peers.table() if member.id != replica.member_id]
        urls = [url for member in others for url in member.client_urls]
        reason = (
            f"this member has lost log entries that it had acknowledged ({error}): its disk ignored fsync, or it was "
            "reset to an older copy. It may have lost a vote too, so it must stay out. If a newer data directory of it "
            f"exists, put that back. Otherwise, while the others have a quorum, run kvctl member remove "
            f"{replica.member_id:x}{endpoints_of(urls)}; then move its data directory away and start it with --join "
            "(docs/operations/membership.md#a-member-lost-its-disk)"
        )
        file = replica.config.data_dir / LOST_ENTRIES_FILE
        with suppress(OSError):  # report the lost entries even if the file cannot be written
            write_synced(file, f"{reason}\n")
            sync_directory(file.parent)
        return RolledBack(reason)
