"""Handles a member that has forgotten part of its past: its disk ignored fsync, or it was reset to an older copy.

Lost log entries. The leader counts on entries that this member has acknowledged but no longer has. The member may have
forgotten a vote too, so it could help to elect a leader that lacks acknowledged writes. It exits, and writes the file
DATA/lost-entries, which refuses every later start on this directory.

A reused boot number. A request is identified by (boot, sequence): the *boot number* counts its member's starts, and the
*sequence* counts the requests since that start. `store.seen` has each member's newest applied pair. For example:

1. A member's directory is copied after boot 4. In boot 5, the member sends the requests (5, 1) to (5, 90).
2. The copy is put back, and the member starts with boot 5 again.
3. A new leader does not know what the member had acknowledged, so it sees no lost entries and lets it catch up.
4. The cluster would now drop the member's new request (5, 1) as a duplicate.

So a restarted member proposes nothing until it has caught up. If it then finds a request of its own that it has not
sent, it stores that request's boot number and exits. The next start is an ordinary one.
"""

from contextlib import suppress
from dataclasses import replace
from typing import final

from kvstore.common.fsync import sync_directory, write_synced
from kvstore.store.data.identity import Identity, write_identity
from kvstore.store.data.layout import LOST_ENTRIES_FILE
from kvstore.store.membership.peers import Peers
from kvstore.store.membership.rejections import endpoints_of
from kvstore.store.replica import Replica
from raft.errors import LostEntries


class RolledBack(Exception):
    """The member must exit. The text says why and what to do."""


@final
class RollbackGuard:
    def __init__(self, replica: Replica, peers: Peers, identity: Identity) -> None:
        self._replica = replica
        self._peers = peers
        self._identity = identity
        self._is_exiting = False

    def check_before_first_proposal(self) -> bool:
        """Exit if the boot number is reused. Return whether this process may start proposing."""
        self.exit_if_boot_reused(sequence=0)  # this process has sent no request yet
        return self._has_caught_up() and not self._is_exiting

    def exit_if_boot_reused(self, sequence: int) -> None:
        """Exit if the log has a request from this member that is later than `sequence`, the last one that it sent."""
        replica = self._replica
        logged_boot, logged_sequence = replica.store.seen.get(replica.member_id, (0, 0))
        if (logged_boot, logged_sequence) <= (self._identity.boot, sequence):
            return
        if self._is_exiting or not self._has_caught_up():
            return

        self._is_exiting = True
        # The next start counts on from the logged boot number. If the write fails, it detects the rollback again.
        with suppress(OSError):
            write_identity(replica.config.data_dir, replace(self._identity, boot=logged_boot))
        replica.fail(
            RolledBack(
                "this member was reset to an older copy of its data directory or of its machine. It has caught up, "
                "but needs a restart to serve writes: make sure that no other copy of it runs, and start it again"
            )
        )

    def _has_caught_up(self) -> bool:
        """Whether this member has applied an entry of the current leader's term."""
        replica = self._replica
        return bool(replica.leader_id) and replica.store.applied_term == replica.node.status().term

    def mark_lost_entries(self, error: LostEntries) -> RolledBack:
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
