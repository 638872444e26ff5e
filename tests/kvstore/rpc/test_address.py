"""Tests on which of a hostname's addresses a server listens."""

import asyncio
import socket
from typing import Any

import pytest

from kvstore.rpc import make_server
from kvstore.rpc.server.http1 import Http1Handover, Http1Listener
from kvstore.rpc.server.sockets import IDLE_SECONDS, PROBE_SECONDS, PROBES, can_listen, listen

# ELSEWHERE is never a local address, because it is reserved for documentation (RFC 3849).
HERE = "127.0.0.1"
ALSO_HERE = "127.0.0.2"
ELSEWHERE = "2001:db8::1"


@pytest.fixture
def localhost(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that sets the addresses that hostnames resolve to, as in `localhost(HERE, ELSEWHERE)`."""

    def set_(*addresses: str) -> None:
        def getaddrinfo(host: str, port: int, **_: Any) -> list[Any]:
            found = []
            for address in addresses:
                family, rest = (socket.AF_INET6, (0, 0)) if ":" in address else (socket.AF_INET, ())
                found.append((family, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (address, port, *rest)))
            return found

        monkeypatch.setattr("kvstore.rpc.server.sockets.socket.getaddrinfo", getaddrinfo)

    return set_


@pytest.mark.parametrize("addresses", [(ELSEWHERE, HERE), (HERE, ELSEWHERE), (HERE, ALSO_HERE)])
def test_listen_binds_only_the_local_addresses_of_a_hostname(localhost: Any, addresses: tuple[str, ...]) -> None:
    localhost(*addresses)
    sockets = listen("localhost:0")
    names = [found.getsockname() for found in sockets]
    for found in sockets:
        found.close()
    assert [name[0] for name in names] == [address for address in addresses if address != ELSEWHERE]
    assert len({name[1] for name in names}) == 1, "all on one port"


async def test_listen_fails_if_no_address_is_local(localhost: Any) -> None:
    localhost(ELSEWHERE)
    with pytest.raises(OSError, match="cannot listen on localhost:0: "):
        await can_listen("localhost:0")


async def test_listen_fails_if_any_address_is_in_use(localhost: Any) -> None:
    """Listening only on the free addresses would let two processes share the port, which is worse than an error."""
    localhost(ALSO_HERE, HERE, ELSEWHERE)
    with socket.create_server((HERE, 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(OSError, match=f"cannot listen on localhost:{port}: Address already in use"):
            await can_listen(f"localhost:{port}")
        with socket.create_server((ALSO_HERE, port)):
            pass  # the failed attempt has released the other address


@pytest.mark.parametrize("kind", ["gRPC", "HTTP/1.1"])
async def test_grpc_and_http1_listeners_skip_addresses_that_are_not_local(localhost: Any, kind: str) -> None:
    localhost(ELSEWHERE, HERE)
    listener: Any = Http1Listener(Http1Handover(None)) if kind == "HTTP/1.1" else make_server(implementation="native")
    [url] = await listener.start(["http://localhost:0"])
    _, writer = await asyncio.open_connection(HERE, int(url.rpartition(":")[2]))
    writer.close()
    if kind == "gRPC":
        await listener.stop(0)
    else:
        listener.close()


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="needs IPv6")
@pytest.mark.parametrize("host", ["0.0.0.0", "[::]"])
def test_a_wildcard_address_listens_on_ipv4_and_ipv6_as_in_etcd(host: str) -> None:
    sockets = listen(f"{host}:0")
    names = {found.getsockname()[:2] for found in sockets}
    for found in sockets:
        found.close()
    [port] = {port for _, port in names}
    assert names == {("0.0.0.0", port), ("::", port)}


def test_accepted_connections_have_tcp_keepalive_enabled() -> None:
    """The connections inherit these options from their listener. tests/jepsen/test_vanished.py tests their effect."""
    [listening] = listen(f"{HERE}:0")
    with listening, socket.create_connection(listening.getsockname()), listening.accept()[0] as accepted:
        assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        found = [
            accepted.getsockopt(socket.IPPROTO_TCP, option)
            for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT, socket.TCP_USER_TIMEOUT)
        ]
        assert found == [IDLE_SECONDS, PROBE_SECONDS, PROBES, 0]
