"""The base of the classes that make up `TaskCalls`."""

from kvstore.client.calls import Calls


class TaskCallsBase:
    """Holds the functions that send a request and retry it."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._read = calls.read
        self._write = calls.repeat
