"""Lets a strict run move between versions of Python.

A branch is identified by the name of its coroutine. That of `asyncio.wait_for` has another name on Python 3.11, where
loop/ordering.py replaces it. Journals exist with either name, so a run keeps the one that its journal has.
"""

import asyncio
from collections.abc import Container
from typing import Any, Final, final

from kvstore.tasks.workflows.loop.branches import Branch, Branches

_WAIT_FOR_NAMES: Final = ("wait_for", "_wait_in_place")


@final
class StrictBranches(Branches):
    recorded_ids: Container[int] = ()  # the branches that have entries in the journal
    _wait_for_name = ""  # the name in the journal, once it is known

    def identity(self, parent: Branch, coroutine: Any) -> list[object]:
        identity = super().identity(parent, coroutine)
        if not identity or coroutine.cr_code is not asyncio.wait_for.__code__:  # noqa: TID251
            return identity

        own_name, *arguments = identity
        if not self._wait_for_name:
            for name in _WAIT_FOR_NAMES:
                if parent.peek_id(name, *arguments) in self.recorded_ids:
                    self._wait_for_name = name
        return [self._wait_for_name or own_name, *arguments]
