"""The pairs of server and client that the conformance suite runs with.

`make test` runs those with a native server, on uvloop and without TLS; tests marked `also_tls` run with TLS too. The
others have the marker `long` and run in `make evidence`. A pair whose implementation cannot be loaded is skipped.
"""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import product

import uvloop

NATIVE = "native"
GRPCIO = "grpcio"


LOOPS: Mapping[str, Callable[[], asyncio.AbstractEventLoop]] = {
    "uvloop": uvloop.new_event_loop,
    "asyncio": asyncio.new_event_loop,
}


@dataclass(frozen=True)
class Pair:
    """A server implementation, a client implementation, and whether they use TLS."""

    server: str
    client: str
    tls: bool

    def __str__(self) -> str:
        return f"{self.server}-{self.client}-{'tls' if self.tls else 'plain'}"


IMPLEMENTATIONS = (NATIVE, GRPCIO)
PAIRS = [Pair(server, client, tls) for server, client, tls in product(IMPLEMENTATIONS, IMPLEMENTATIONS, (False, True))]


def is_default(pair: Pair, loop: str, also_tls: bool) -> bool:
    """Return whether `make test` runs this combination: either client against the native server."""
    return pair.server == NATIVE and loop == "uvloop" and (also_tls or not pair.tls)
