"""The event loop of members and workers."""

import subprocess
import sys

# Like a TLS connection whose peer has not answered its closure, this one is still open when the loop is closed.
PROGRAM = """
import asyncio, socket
from kvstore.common.event_loop import allow_open_connections, loop_factory

ours, theirs = socket.socketpair()
with theirs, asyncio.Runner(loop_factory=loop_factory()) as runner:
    runner.run(runner.get_loop().create_connection(asyncio.Protocol, sock=ours))
    allow_open_connections()
"""


def test_loop_closes_quietly_with_an_open_connection_even_if_warnings_are_errors():
    done = subprocess.run([sys.executable, "-W", "error", "-c", PROGRAM], capture_output=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, b"")
