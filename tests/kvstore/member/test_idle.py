"""An idle member does not import optional libraries, each of which costs megabytes for as long as the member runs."""

import asyncio
import json
import signal
import sys
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.operations.gateway.ports import Shared
from tests.support.ports import free_ports

# These modules are imported only when needed, such as for a certificate, a password, a token or an HTTP/1.1 request.
WITHOUT = {
    *("bcrypt", "cryptography", "jwt", "email", "h11", "multiprocessing", "prometheus_client", "starlette", "uvicorn"),
    *("httptools", "wsproto", "click", "rich", "tenacity", "typer", "yaml", "google.protobuf.json_format"),
    *("grpc_reflection.v1alpha", "kvstore.client", "kvstore.operations.gateway.app", "kvstore.kvctl"),
    *("kvstore.rpc.client.grpcio", "kvstore.rpc.server.grpcio"),
}
PROGRAM = """
import json, sys
from kvstore.cli.serve import serve
code = serve(json.loads(sys.argv[1]))
print(json.dumps(sorted(sys.modules)))
sys.exit(code)
"""


class Serving:
    """A member with default settings, in a process that prints its imported modules when it exits."""

    def __init__(self, path: Path) -> None:
        self.client_port, peer_port = free_ports(2)
        client = f"http://127.0.0.1:{self.client_port}"
        peer = f"http://127.0.0.1:{peer_port}"
        self._flags = {
            "data-dir": str(path / "data"),
            "listen-client-urls": client,
            "advertise-client-urls": client,
            "listen-peer-urls": peer,
            "initial-advertise-peer-urls": peer,
            "initial-cluster": f"default={peer}",
        }

    async def __aenter__(self) -> Serving:
        self._process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", PROGRAM, json.dumps(self._flags)),
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        assert self._process.stderr is not None
        while b"ready to serve client requests" not in (line := await self._process.stderr.readline()):
            assert line, "it ended before it was ready"
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._process.returncode is None:
            self._process.kill()
        await self._process.wait()

    async def loaded(self) -> set[str]:
        self._process.send_signal(signal.SIGTERM)
        out, _ = await self._process.communicate()
        return set(json.loads(out))

    async def is_healthy_twice(self) -> bool:
        """Request /health twice on one connection, and return whether the member is healthy."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.client_port)
        for _ in range(2):
            writer.write(b"GET /health HTTP/1.1\r\nhost: a\r\n\r\n")
            answer = await reader.readuntil(b"}")
        writer.close()
        return answer.startswith(b"HTTP/1.1 200 OK\r\n") and b'"health":"true"' in answer


@pytest.mark.slow
async def test_idle_member_imports_no_optional_modules(tmp_path: Path) -> None:
    async with Serving(tmp_path) as serving:
        loaded = await serving.loaded()
    assert WITHOUT & loaded == set()


@pytest.mark.slow
async def test_first_http_requests_load_the_gateway_and_succeed(tmp_path: Path) -> None:
    async with Serving(tmp_path) as serving:
        assert all(await asyncio.gather(*(serving.is_healthy_twice() for _ in range(5))))
        assert {"uvicorn", "starlette", "prometheus_client"} <= await serving.loaded()


async def test_connections_are_aborted_if_the_gateway_fails_to_import() -> None:
    ports: Any = Mock(handovers=AsyncMock(side_effect=ImportError("the installation was changed")))
    shared = Shared(ports)
    first = Mock()
    later = Mock()
    first.is_closing.return_value = False
    shared.take(first, b"GET /")
    await shared.stop(0)
    shared.take(later, b"GET /")
    assert first.abort.called
    assert later.abort.called
