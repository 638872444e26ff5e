"""Warns a program that overlooks a failed commit of an ordered subscription.

Suppose that `done` returns False for change 5, because a comparison has failed. If the program goes on and commits
change 6, the offset moves past both changes, and the writes for change 5 are never made.
"""

from typing import final

from kvstore.client.logs import warn
from kvstore.common.offsets import Offset


@final
class FailedCommits:
    """The changes for which `done` has returned False, until they are committed or due to be delivered again."""

    def __init__(self, subscription_name: str) -> None:
        self.offsets: set[Offset] = set()
        self._name = subscription_name

    def note_commit(self, committed: Offset) -> None:
        """Forget the changes that a commit covers, and warn if it skips one."""
        if not self.offsets:
            return
        is_skipping = any(offset < committed for offset in self.offsets)
        self.offsets = {offset for offset in self.offsets if offset > committed}
        if is_skipping:
            advice = "call `done` again, `failed` to retry the change, or `ack` to skip it"
            warn(f"the subscription {self._name} has skipped a change whose `done` returned False; {advice}")

    def forget_after(self, last_kept: Offset) -> None:
        self.offsets = {offset for offset in self.offsets if offset <= last_kept}
