"""Lets an asyncio task observe its own coroutine, for which asyncio has no hooks.

    task  -- send, throw -->  CoroutineProxy  -- send, throw -->  coroutine

The proxy reports to an `Observer` whenever the coroutine resumes, blocks or raises.
"""

import asyncio
import sys
from collections.abc import Callable, Coroutine
from types import FrameType
from typing import Any, Protocol, final


class Observer(Protocol):
    def note_resume(self) -> None:
        """Called each time before the coroutine runs."""

    def check_await(self, awaited: Any) -> Any:
        """Return the future that the coroutine awaits, or another future for the task to wait for."""

    def note_error(self, error: Exception) -> None:
        """Called with the exception with which the coroutine ends."""

    def note_blocked(self, awaited: Any) -> None:
        """Called with the future for which the task is going to wait."""


@final
class CoroutineProxy(Coroutine[Any, Any, Any]):
    def __init__(self, coroutine: Coroutine[Any, Any, Any], observer: Observer) -> None:
        self.was_thrown_into = False  # the coroutine has last been resumed with an exception
        self._coroutine = coroutine
        self._observer = observer

    def detach(self) -> None:
        """Drop the reference to the observer, once the coroutine has ended."""
        del self._observer

    def send(self, value: object) -> Any:
        self.was_thrown_into = False
        return self._resume(self._coroutine.send, value)

    def throw(self, error: Any, *_: Any) -> Any:
        self.was_thrown_into = True
        return self._resume(self._coroutine.throw, error)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Any:
        raise NotImplementedError

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)

    def _resume(self, resume: Callable[[Any], Any], value: object) -> Any:
        """Run the coroutine until it blocks, and return the future for which the task must wait."""
        observer = self._observer
        observer.note_resume()
        try:
            awaited = observer.check_await(resume(value))
        except StopIteration:  # the coroutine has returned
            raise
        except Exception as error:
            observer.note_error(error)
            raise
        observer.note_blocked(awaited)
        return awaited


def begin_await(future: asyncio.Future[Any]) -> Any:
    """Return what `await future` would yield to the task. The future must be pending."""
    return next(future.__await__())


def calling_frames() -> list[FrameType]:
    """Return the caller's stack within its proxied coroutine, from the innermost frame."""
    frames = []
    end = CoroutineProxy._resume.__code__  # the frames from there on belong to the event loop
    frame: FrameType | None = sys._getframe(1)  # this function's own frame would make a cycle with `frames`
    while frame is not None and frame.f_code is not end:
        frames.append(frame)
        frame = frame.f_back
    return frames
