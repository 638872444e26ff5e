"""Tests unix:// and unixs:// addresses with both implementations, and listening on a path that already exists."""

import asyncio
import socket
from pathlib import Path

import pytest

from kvstore.rpc.address import host_port
from kvstore.rpc.server.base import Call
from kvstore.rpc.server.sockets import can_listen, listen
from tests.kvstore.rpc.ends import Ends, soon


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change into a temporary folder, because a Unix socket's path must be short and pytest's paths can be long."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "run").mkdir()
    return tmp_path


def _echo(calls: list[Call]) -> None:
    for call in calls:
        call.reply(call.request)


@pytest.mark.also_tls
@pytest.mark.parametrize("path", ["localhost:1234", "run/localhost"])
async def test_call_succeeds_over_a_unix_socket(ends: Ends, folder: Path, path: str) -> None:
    """As for etcd's clients, the certificate must match the socket's file name up to any colon."""
    url = f"unix{'s' if ends.pair.tls else ''}://{path}"
    server = ends.rpc_server()
    server.add_calls("/t.T/Echo", _echo)
    assert await server.start([url]) == [url]
    assert (folder / path).is_socket()
    echo = ends.channel_to(url).unary_unary("/t.T/Echo", None, None)
    assert await soon(echo(b"here")) == b"here"
    await server.stop(0)
    assert not (folder / path).exists()


@pytest.mark.parametrize(
    ("target", "address"),
    [
        ("unix:///run/a.sock", "unix:/run/a.sock"),
        ("unix:/run/a.sock", "unix:/run/a.sock"),
        ("unixs://localhost:1234", "unix:localhost:1234"),
        ("http://[::1]:1/", "[::1]:1"),
        ("a:1", "a:1"),
    ],
)
def test_target_url_is_converted_to_an_address(target: str, address: str) -> None:
    assert host_port(target) == address


@pytest.mark.parametrize("target", ["unix://", "unix:", "ftp://a:1"])
def test_invalid_target_url_is_rejected(target: str) -> None:
    with pytest.raises(ValueError, match="http://"):
        host_port(target)


async def test_stale_socket_file_is_replaced(folder: Path) -> None:
    with socket.socket(socket.AF_UNIX) as killed:
        killed.bind("left")
    await can_listen("unix:left")
    [listening] = listen("unix:left")
    with listening, socket.socket(socket.AF_UNIX) as client:
        client.connect("left")


async def test_listen_fails_if_the_socket_is_in_use(folder: Path) -> None:
    [listening] = listen("unix:taken")
    with listening:
        for _ in range(3):  # more attempts than the accept backlog holds
            with pytest.raises(OSError, match="cannot listen on unix:taken: Address already in use"):
                await can_listen("unix:taken")
        assert Path("taken").is_socket()


async def test_listen_does_not_replace_a_regular_file(folder: Path) -> None:
    Path("notes").write_text("mine")
    with pytest.raises(OSError, match="cannot listen on unix:notes: Address already in use"):
        await can_listen("unix:notes")
    assert Path("notes").read_text() == "mine"


async def test_listen_reports_a_path_that_is_too_long(folder: Path) -> None:
    with pytest.raises(OSError, match=r"cannot listen on unix:a+: AF_UNIX path too long"):
        await can_listen(f"unix:{'a' * 200}")


async def test_http1_listener_supports_unix_sockets(folder: Path) -> None:
    from kvstore.rpc.server.http1 import Http1Handover, Http1Listener

    listener = Http1Listener(Http1Handover(None))
    assert await listener.start(["unix://http"]) == ["unix://http"]
    _, writer = await asyncio.open_unix_connection("http")
    writer.close()
    listener.close()
    assert not Path("http").exists()
