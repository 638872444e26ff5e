"""Checks that a write takes effect once, between its start and its return, and that a refused write never does.

A subject is a key, a task, a user or the like that only one program writes. So that program knows the subject's state:
it is what the last write that returned has made it, or what any write of unknown outcome would make it. The state is
read now and then, and again at the end of the run, when every late copy of a request has arrived.
"""

from collections.abc import Awaitable, Callable
from typing import Any, TypeVar, final

from kvstore.client import Client
from kvstore.client.errors import ClientError, StaleAttempt
from tests.sim.client.callers import OUTAGES, Callers

T = TypeVar("T")


class Interrupted(Exception):
    """Ends a story."""


@final
class Subject:
    read: Callable[[Client], Awaitable[Any]] | None = None  # the story sets it; it returns None for what does not exist

    def __init__(self, callers: Callers, name: str) -> None:
        self.callers = callers
        self.name = name
        self._world = callers.world
        self._state: Any = None
        self._unknown_states: list[Any] = []
        self._history: list[str] = []

    async def write(self, call: Callable[[Client], Awaitable[T]], state: Any) -> T:
        """Make a call that leads to `state`, and return its result. Raises Interrupted if it fails."""
        await self._pause()
        self._note(f"begins to write {state!r}")
        try:
            result = await call(self.callers.pick())
        except ClientError as error:
            self._failed(error, state)
            raise Interrupted from None
        self._state = state
        self._note("returns")
        self._world.marks["write_returned"] += 1
        return result

    async def _pause(self) -> None:
        rng = self.callers.rng
        if not self._history:
            return
        if rng.chance(0.1):  # the next write could hide what a late copy does
            raise Interrupted
        await self.callers.think(0.5)
        if rng.chance(0.3):
            await self.check()

    def _failed(self, error: ClientError, state: Any) -> None:
        self._note(f"fails with {error!r}, outcome_unknown={error.outcome_unknown}")
        # Each write is valid, so an error such as "already exists" shows that it has met a copy of itself. Only an
        # attempt can end without the program's doing, when its worker has no connection.
        self.expect(isinstance(error, (*OUTAGES, StaleAttempt)), "a valid write was rejected")
        if error.outcome_unknown:
            self._unknown_states.append(state)
        self._world.marks["write_unknown" if error.outcome_unknown else "write_refused"] += 1

    async def check(self) -> None:
        if self.read is not None:
            state = await self.callers.persistently(self.read)
            allowed = [self._state, *self._unknown_states]
            self.expect(state in allowed, f"its state is {state!r}, and not one of {allowed}")

    def expect(self, condition: object, complaint: str) -> None:
        if not condition:
            self._world.complain("\n    ".join([f"{self.name}: {complaint}", *self._history[-10:]]))

    def _note(self, text: str) -> None:
        self._history.append(f"{self._world.loop.time():.3f} s: {text}")
        self._world.note("program", f"{self.name} {text}")
