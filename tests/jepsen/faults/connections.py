"""Clients' connections and streams that end or stall, as they do behind a proxy."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AsyncExitStack, contextmanager
from typing import Any

from tests.jepsen.faults.base import Fault, Repeated, System
from tests.support.relay import WAYS, Link, Relay
from tests.support.waiting import wait_for

PAUSE_SECONDS = (0.05, 0.3)
# REFUSED_STREAM promises that the server has not seen the call, which the relay cannot know.
HONEST_WAYS = [way for way in WAYS if way != "reset-7"]


class Relays:
    """A relay in front of each member. They run on a thread in the clients' namespace."""

    def __init__(self, system: System) -> None:
        self.system = system
        self.by_name: dict[str, Relay] = {}

    @contextmanager
    def running(self) -> Iterator[Relays]:
        async def start() -> None:
            for member in self.system.cluster.members:
                host = self.system.network.address["clients"]
                relay = Relay(member.target, socket.create_server((host, 0)))
                self.by_name[member.name] = await stack.enter_async_context(relay)

        self._loop, stack = asyncio.new_event_loop(), AsyncExitStack()
        thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self.system.network.inside("clients", thread.start)
        try:
            self._run(start())
            yield self
        finally:
            self._run(stack.aclose())
            self._loop.call_soon_threadsafe(self._loop.stop)
            thread.join()
            self._loop.close()

    def _run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def with_links(self, action: Callable[[list[Link]], Any]) -> Any:
        async def call() -> Any:
            return action([link for relay in self.by_name.values() for link in relay.links])

        return self._run(call())


class Interrupted(Repeated):
    layer = "connections"

    def prepare(self) -> str:
        self.relays: Relays = self.system.relays
        return "random connections, in random ways"

    def again(self) -> None:
        def strike(links: list[Link]) -> None:
            if busy := [link for link in links if link.calls] or links:
                self.rng.choice(busy).strike(self.rng.choice(HONEST_WAYS))

        self.relays.with_links(strike)
        self.pause(*PAUSE_SECONDS)

    def bites(self) -> str:
        """Check that a connection of its own is closed."""

        def is_closed() -> bool:
            with self.system.network.inside("clients", lambda: socket.create_connection((host, int(port)), 0.5)) as own:
                try:
                    while own.recv(4096):
                        pass
                except TimeoutError:
                    return False
                except ConnectionError:
                    pass
            return True

        host, port = next(iter(self.relays.by_name.values())).at.split(":")
        wait_for(is_closed, "a closed connection")
        return ""

    def end(self) -> None:
        super().end()
        # The workloads' grpcio stubs have no keepalive, and would use a silent connection for ever.
        self.relays.with_links(lambda links: [link.close() for link in links if link.is_silent])

    def healed(self) -> str:
        wait_for(lambda: not self.relays.with_links(lambda links: any(one.is_silent for one in links)), "no silence")
        return ""


CONNECTIONS: dict[str, type[Fault]] = {"interruptions": Interrupted}
