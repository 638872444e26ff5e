"""Keeps an ordered subscription from passing a change whose commit has failed.

Suppose that `done` returns False for change 5, because a comparison has failed. If the program could go on and
commit change 6, the offset would move past both changes, and the writes for change 5 would never be made.
"""

from typing import final

from kvstore.common.queues.offsets import Offset


@final
class FailedCommits:
    """The changes for which `done` has failed, until they are committed or due to be delivered again."""

    def __init__(self, subscription_name: str) -> None:
        self.offsets: set[Offset] = set()
        self._name = subscription_name

    def precede(self, offset: Offset) -> bool:
        return any(failed < offset for failed in self.offsets)

    def check_not_skipped(self, offset: Offset) -> None:
        """Raise if `offset` lies past one of the changes. Handlers catch ValueError, so this is a RuntimeError."""
        if self.precede(offset):
            revision, _ = min(self.offsets)
            raise RuntimeError(
                f"the subscription {self._name} would skip the change at revision {revision}, whose `done` has failed; "
                "call `done` for it again, `failed` to retry it, or `ack` to skip it"
            )

    def forget_after(self, last_kept: Offset) -> None:
        self.offsets = {offset for offset in self.offsets if offset <= last_kept}
