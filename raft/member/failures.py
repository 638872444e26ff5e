"""Tracks the commands at which `apply` raised an error that may come from the machine, such as a MemoryError.

Such an error is the command's result only if the other members raised it too. Until that is known, this member is in
doubt: it serves no calls, and does not save its state, so that a restart applies the command again.
"""

import errno
import logging
from typing import Final, TypeAlias, final

from raft.types import Index

logger = logging.getLogger("raft.member")

Position: TypeAlias = list[int]  # the index of an entry and the sequence number of a command in it, as JSON has them

RECENT_MAX: Final = 1000
COMPARED_MAX: Final = 100  # far fewer than RECENT_MAX, so that a member that is a little ahead still has them
_ERRNOS: Final = frozenset({errno.ENOMEM, errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EMFILE, errno.ENFILE})


def is_of_the_machine(error: Exception) -> bool:
    if isinstance(error, OSError):
        return isinstance(error.errno, int) and error.errno in _ERRNOS
    return isinstance(error, MemoryError | RecursionError | SystemError)


@final
class Failures:
    def __init__(self, recent: list[Position]) -> None:
        self.recent = recent  # saved with the state, and reported to the other members
        self.doubted: list[Position] = []  # the failures that the others have not confirmed
        self.is_refuted = False  # another member has applied one of those commands without a failure
        self.cause = ""

    def add(self, index: Index, sequence: int, error: Exception) -> None:
        if not self.doubted:
            self.cause = f"`apply` has raised {type(error).__name__} at entry {index}"
            logger.error("%s; this member serves nothing until the others confirm that", self.cause, exc_info=error)
        self.recent = [*self.recent[1 - RECENT_MAX :], [index, sequence]]
        self.doubted.append([index, sequence])

    def compare(self, others: list[tuple[Index, list[Position]]], agreed_index: Index) -> None:
        """Confirm or refute the doubted failures, given the applied index and the recent failures of each reachable
        voter, and the latest save point at which a majority has this member's state.
        """
        compared = self.doubted[-COMPARED_MAX:]
        missing = [(applied, failure[0]) for applied, recent in others for failure in compared if failure not in recent]
        if any(applied >= index for applied, index in missing) and not self.is_refuted:
            self.is_refuted = True
            self.cause += ", unlike at another member; remove the cause, and restart this member"
            logger.error("%s", self.cause)
        if not self.is_refuted and all(index > agreed_index for _, index in missing):
            self.doubted = [failure for failure in self.doubted if failure[0] > agreed_index]
