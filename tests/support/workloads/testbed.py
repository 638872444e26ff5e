"""What a workload may ask of the place where it runs: the simulator, or real members under fault injection."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from kvstore.client import Client

Program = Callable[[], Coroutine[Any, Any, None]]


class Testbed(ABC):
    __test__ = False

    seed: int
    faults: frozenset[str]  # the kinds of faults and the conditions of this run
    is_stopping = False  # The faults are over, so programs start no new work.
    has_true_time = False  # The members' clocks are right, so a timer can be checked against `now`.
    is_gentle = False  # No fault of this run may cost a program its lease, except that `supervise` kills it.

    @abstractmethod
    def now(self) -> float:
        """Return the true time in seconds."""

    def block(self, seconds: float) -> float:
        """Block the calling process's event loop if other programs can run meanwhile. Return the true time after it."""
        return self.now()

    @abstractmethod
    def client_settings(self, user: str) -> dict[str, Any]:
        """Return arguments for a `Client` or an `App`: endpoints, a timeout and, if the run has users, a login."""

    @abstractmethod
    def adopt(self, client: Client, user: str) -> None:
        """Take note of a client of the calling process, which faults may then use for other traffic."""

    @abstractmethod
    def start(self, name: str, program: Program) -> Awaitable[None]:
        """Start a process, which faults may pause or cut off, but do not kill. An exception fails the run."""

    @abstractmethod
    def supervise(self, name: str, program: Program) -> None:
        """Keep a program running until the run ends. Faults may also kill it. It restarts then, and if it returns."""

    @abstractmethod
    def complain(self, text: str) -> None:
        """Fail the run."""

    @abstractmethod
    def mark(self, name: str) -> None:
        """Count a rare situation."""

    @abstractmethod
    def note(self, text: str) -> None:
        """Add a line to the trace."""
