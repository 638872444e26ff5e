"""The blocking client's handover of calls to its loop."""

import threading

import pytest

from kvstore.client import blocking


def test_an_interrupt_just_after_a_call_has_ended_waits_for_nothing(monkeypatch):
    waits = []

    class Interrupted:
        """A lock whose waiter gets the lock, and then Ctrl-C."""

        def __init__(self):
            self._lock = threading.Lock()
            self._lock.acquire()
            self.release = self._lock.release

        def acquire(self, timeout=-1):
            waits.append(timeout)
            self._lock.acquire(timeout=timeout)
            raise KeyboardInterrupt

    class Handover(blocking._Handover):
        def __init__(self, call):
            super().__init__(call)
            self.ended = Interrupted()

    monkeypatch.setattr(blocking, "_Handover", Handover)
    thread = blocking.LoopThread()
    with pytest.raises(KeyboardInterrupt):
        thread.call(int)
    thread.loop.call_soon_threadsafe(thread.loop.stop)
    assert waits == [-1]
