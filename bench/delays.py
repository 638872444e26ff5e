"""Delays between the members of a cluster: each advertises a port of a proxy (go/delay.go) as its peer URL.

The proxy cannot tell which member is calling, so a delay belongs to the member that is called. Both systems use one
connection for each direction, and only one of the two is a call to either member. The round trip between two members is
therefore the sum of their delays.
"""

import contextlib
import json
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from tests.compat.clients.programs import built

GO_SOURCES: Final = Path(__file__).with_name("go")


def go_program() -> Path:
    """Build the Go program unless it is cached, and return its path. Raises Missing if Go is not installed."""
    return built("go", GO_SOURCES) / "checker"


@contextlib.contextmanager
def proxy(advertised: Sequence[str], listening: Sequence[str], delay_ms: float) -> Iterator[None]:
    """Pass the connections to each advertised URL on to the URL at which that member listens."""
    routes = [
        {"Listen": urlsplit(outer).netloc, "Target": urlsplit(inner).netloc, "Seconds": delay_ms / 1000}
        for outer, inner in zip(advertised, listening, strict=True)
    ]
    command = [str(go_program()), json.dumps({"Workload": "delay", "Routes": routes})]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, start_new_session=True):
        yield
