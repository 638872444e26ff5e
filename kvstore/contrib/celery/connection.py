"""What the channels of one Kombu connection share. The network connections belong to the process's client."""

import itertools
import os
import time
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final, NamedTuple, final

from kvstore.client import Client
from kvstore.client.errors import ClientError
from kvstore.contrib.celery import clients, outcomes
from kvstore.contrib.celery.errors import for_kombu
from kvstore.contrib.celery.exchanges import Binding
from kvstore.contrib.celery.inbox import Inbox
from kvstore.contrib.celery.options import Options
from kvstore.contrib.celery.temporary import TemporaryQueue

# The time after which deliveries yield to Celery's event loop. Celery sends acknowledgements only between iterations of
# that loop, and its solo pool runs tasks inside a delivery.
TURN_SECONDS: Final = 0.005


class AutoDeleteQueue(NamedTuple):
    """A queue that was declared as exclusive or auto-delete. Its binding decides whether it is temporary."""

    is_durable: bool


@final
class Connection:
    def __init__(self, owner: Any, url: str, options: Options) -> None:
        self.client = owner  # Kombu's name for its own `Connection`
        self.options = options
        self.channel_ids = itertools.count(1)
        self.open_channels: set[Any] = set()
        self.exchange_types: dict[str, str] = {}
        self.auto_delete_queues: dict[str, AutoDeleteQueue] = {}  # by name
        self.temporary_queues: dict[str, TemporaryQueue] = {}
        self.url = url
        self._process = os.getpid()
        self._inbox: Inbox | None = None
        self._hub: Any = None

    @property
    def is_inherited(self) -> bool:
        """Whether this is a forked child, which must not disturb its parent's consumers."""
        return self._process != os.getpid()

    @property
    def inbox(self) -> Inbox:
        if self._inbox is None:  # most connections only publish, and need no sockets of their own
            self._inbox = Inbox()
        return self._inbox

    def call[R](self, action: str, call: Callable[[Client], Coroutine[Any, Any, R]]) -> R:
        """Run a call of the client. `action` describes it in an error."""
        try:
            return clients.run(self.url, call)
        except ClientError as error:
            raise for_kombu(error, action) from error

    def write(self, action: str, call: Callable[[Client], Coroutine[Any, Any, object]]) -> None:
        """Like `call`, for a step of publishing. It can be deferred if it belongs to an outcome (see outcomes.py)."""
        outcomes.write(partial(self.call, action, call))

    def temporary_queue_for(self, binding: Binding) -> TemporaryQueue | None:
        """Return the binding's temporary queue, creating it on first use. Returns None for a task queue."""
        queue = binding.queue
        if queue not in self.auto_delete_queues:
            return None
        # A durable queue may be shared among workers, so it is a task queue. Fanout bindings are the exception, because
        # Kombu's `Broadcast` declares its per-worker queues as durable too.
        is_durable = self.auto_delete_queues[queue].is_durable
        if is_durable and binding.exchange_type != "fanout":
            return None
        return self.temporary_queues.setdefault(queue, TemporaryQueue(queue, self.inbox))

    def drain_events(self, timeout: float | None = None) -> None:
        """Pass one message to its consumer. Raises TimeoutError if none arrives in time."""
        if self.is_inherited:
            raise RuntimeError("a forked process cannot consume on its parent's connection; open a new one")
        deadline = None if timeout is None else time.monotonic() + timeout
        while deliver := self.inbox.take(deadline):
            if deliver():
                return
        raise TimeoutError

    def attach(self, hub: Any) -> None:
        """Let Kombu's event loop deliver the messages."""
        self._hub = hub
        hub.add_reader(self.inbox.fileno(), self._on_readable)

    def _on_readable(self) -> None:
        start = time.monotonic()
        while deliver := self.inbox.take(deadline=start):  # this deadline has passed, so `take` never waits
            deliver()
            if time.monotonic() - start > TURN_SECONDS:
                return

    def detach(self) -> None:
        if self._hub is not None:
            self._hub.remove(self.inbox.fileno())
            self._hub = None

    def close(self) -> None:
        if self.is_inherited:
            return
        for channel in list(self.open_channels):
            channel.close()
        for queue in self.temporary_queues.values():
            queue.close()
        self.detach()
        if self._inbox is not None:
            self._inbox.close()
