"""Drives a CommitNotifier without an event loop."""

import asyncio
from collections.abc import Callable
from unittest.mock import Mock

from raft.commit_notifier import CommitNotifier


class World:
    """A CommitNotifier with a fake event loop whose timer the test controls."""

    def __init__(self) -> None:
        self.timer: Callable[[], None] | None = None
        self.woken = 0
        self.notifier = CommitNotifier(self._wake)

    def call_later(self, seconds: float, callback: Callable[[], None]) -> asyncio.TimerHandle:
        assert self.timer is None, "one timer is enough"
        self.timer = callback
        self.seconds = seconds
        return Mock(spec=asyncio.TimerHandle, cancel=lambda: None)

    def _wake(self) -> None:
        self.woken += 1

    def pass_time(self) -> None:
        timer = self.timer
        self.timer = None
        assert timer is not None
        timer()
