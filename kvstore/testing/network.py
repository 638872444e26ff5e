"""Relays the peer traffic of a test cluster, so that a test can partition it.

    m1 --connects to its port for m2--> this process --> m2

Each ordered pair of members has its own port. During a partition, data is held back and delivered afterwards, as with
TCP. The relays run in a separate process, so a test can freeze its clock or block.
"""

import asyncio
import json
import subprocess
import sys
from asyncio import StreamReader, StreamWriter
from collections.abc import Iterable
from contextlib import closing, suppress
from itertools import permutations
from typing import Final, final

HOST: Final = "127.0.0.1"
CHUNK_BYTES: Final = 64 * 1024

Pair = tuple[str, str]  # the source member and the target member


@final
class Network:
    """Controls the relay process."""

    def __init__(self, ports: dict[str, int]) -> None:
        """Start the relays. `ports` maps each member's name to its peer port."""
        command = [sys.executable, "-P", "-m", "kvstore.testing.network", json.dumps(ports)]
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True
        )
        self._ports: dict[str, dict[str, int]] = json.loads(self._read_response())

    def ports_for(self, name: str) -> dict[str, int]:
        """Return, by member name, the relay port through which the member `name` reaches each other member."""
        return self._ports[name]

    def split(self, names: Iterable[str]) -> None:
        """Partition the named members from the others. An empty list removes the partition."""
        assert self._process.stdin is not None
        print(json.dumps(list(names)), file=self._process.stdin, flush=True)
        self._read_response()  # waits until the partition is in effect

    def _read_response(self) -> str:
        assert self._process.stdout is not None
        response = self._process.stdout.readline()
        if not response:
            raise RuntimeError("the network relay process exited; see its stderr")
        return response

    def close(self) -> None:
        self._process.communicate()  # closes the process's stdin, which makes it exit


@final
class Relay:
    """Forwards one member's connections to the peer port of another member."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._open = asyncio.Event()
        self._open.set()

    def set_open(self, is_open: bool) -> None:
        if is_open:
            self._open.set()
        else:
            self._open.clear()

    async def serve(self, reader: StreamReader, writer: StreamWriter) -> None:
        # This task is cancelled when the relay process exits. Suppress the cancellation, which asyncio would log.
        with suppress(asyncio.CancelledError), closing(writer):
            await self._connect(reader, writer)

    async def _connect(self, reader: StreamReader, writer: StreamWriter) -> None:
        await self._open.wait()
        try:
            target_reader, target_writer = await asyncio.open_connection(HOST, self._port)
        except OSError:  # the member has been killed
            return
        with closing(target_writer):
            await asyncio.gather(self._pass_on(reader, target_writer), self._pass_on(target_reader, writer))

    async def _pass_on(self, reader: StreamReader, writer: StreamWriter) -> None:
        with suppress(OSError):
            while data := await reader.read(CHUNK_BYTES):
                await self._open.wait()
                writer.write(data)
                await writer.drain()
        await self._open.wait()  # a partition also holds back the end of the connection
        writer.close()


async def run(ports: dict[str, int]) -> None:
    """Print the relay ports, then apply one partition per line of stdin until it is closed."""
    relays: dict[Pair, Relay] = {}
    servers: list[asyncio.Server] = []
    relay_ports: dict[str, dict[str, int]] = {name: {} for name in ports}
    for source, target in permutations(ports, 2):
        relay = relays[source, target] = Relay(ports[target])
        server = await asyncio.start_server(relay.serve, HOST, port=0)  # any free port
        servers.append(server)
        _host, port = server.sockets[0].getsockname()
        relay_ports[source][target] = port
    print(json.dumps(relay_ports), flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        partitioned = set(json.loads(line))
        for (source, target), relay in relays.items():
            are_on_same_side = (source in partitioned) == (target in partitioned)
            relay.set_open(are_on_same_side)
        print("done", flush=True)

    for server in servers:
        server.close()


if __name__ == "__main__":
    asyncio.run(run(json.loads(sys.argv[1])))
