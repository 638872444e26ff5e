"""Tests how the blocking client passes calls to its background event loop."""

import threading

import pytest

from kvstore.client import background_loop


def test_caller_interrupted_just_after_its_call_completes_does_not_wait_again(monkeypatch):
    waits = []

    class Interrupted:
        """A lock that raises KeyboardInterrupt right after it has been acquired."""

        def __init__(self):
            self._lock = threading.Lock()
            self._lock.acquire()
            self.release = self._lock.release

        def acquire(self, timeout=-1):
            waits.append(timeout)
            self._lock.acquire(timeout=timeout)
            raise KeyboardInterrupt

    class Handover(background_loop._Handover):
        def __init__(self, call):
            super().__init__(call)
            self.ended = Interrupted()

    monkeypatch.setattr(background_loop, "_Handover", Handover)
    thread = background_loop.LoopThread()
    with pytest.raises(KeyboardInterrupt):
        thread.call(int)
    thread.loop.call_soon_threadsafe(thread.loop.stop)
    assert waits == [-1]
