"""What a member logs about refused connections, and about its own certificate and key."""

import asyncio
import datetime
import os
from dataclasses import replace
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from structlog.testing import capture_logs

from kvstore.member.tls import tls_problem
from kvstore.rpc import ChannelTls
from kvstore.rpc.certificate_policy import LOG_LINES_MAX, TLS_REFUSALS, Allowed, TlsRefusals
from kvstore.rpc.live_tls import LiveTls
from kvstore.settings.config import resolve
from tests.kvstore.rpc import tls_listeners
from tests.kvstore.rpc.tls_listeners import Opened, tls_of
from tests.support.certificates import Authority, Certificates, Pair
from tests.support.waiting import until

listener = tls_listeners.listener  # a fixture
own = tls_listeners.own  # a fixture


def expired(own: Certificates, name: str) -> Pair:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("tests.support.certificates.VALID", datetime.timedelta(minutes=-1))
        return own.authority.sign(name)


async def send(port: int, data: bytes) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(data)
    writer.write_eof()
    await reader.read()
    writer.close()


async def test_each_refusal_is_counted_and_logged_once(listener: Opened, own: Certificates, tmp_path: Path) -> None:
    port, ask = await listener(tls_of(own, allowed=Allowed(names=("client",))))
    (tmp_path / "stranger").mkdir()
    stranger = Certificates(tmp_path / "stranger")
    old = expired(own, "old")
    refusals = {
        "does not use TLS": lambda: send(port, b"GET / HTTP/1.1\r\n\r\n"),
        "unable to get local issuer": lambda: ask(port, own, own.other),
        "certificate has expired": lambda: ask(port, own, old),
        "none of the allowed names": lambda: ask(port, own, own.server),
        "did not trust this member's certificate": lambda: ask(port, stranger, stranger.client),
    }
    TLS_REFUSALS.__init__()
    with capture_logs() as logs:
        await send(port, b"")  # a probe is no refusal
        for attempt in 2 * list(refusals.values()):
            expected = TLS_REFUSALS.count + 1
            assert not await attempt()
            await until(lambda expected=expected: TLS_REFUSALS.count >= expected)
        assert await ask(port, own, own.client)

    assert len(logs) == len(refusals)
    for reason, line in zip(refusals, logs, strict=True):
        assert reason in line["reason"]
        assert "127.0.0.1" in line["peer"]
        assert line["port"] == port


def test_log_of_refusals_is_bounded_and_resumes(monkeypatch: pytest.MonkeyPatch) -> None:
    refusals = TlsRefusals()
    for now in (1000.0, 2000.0):
        monkeypatch.setattr("time.monotonic", lambda now=now: now)
        with capture_logs() as logs:
            for number in range(100):
                refusals.add((f"host-{number}", 1), ("here", 2), "a reason")
        assert len(logs) == LOG_LINES_MAX
    assert refusals.count == 200


async def test_intermediate_ca_is_trusted_without_its_root(listener: Opened, own: Certificates, tmp_path: Path) -> None:
    ours = Authority(tmp_path, "ours", own.authority)
    port, ask = await listener(replace(tls_of(own), client_ca_file=ours.path))
    assert await ask(port, own, ours.sign("user"))
    assert not await ask(port, own, own.client)


@pytest.mark.parametrize("dials", [False, True])
def test_expired_certificate_is_named_and_never_replaces_a_valid_one(own: Certificates, dials: bool) -> None:
    pair = own.server
    tls = ChannelTls(ca_file=own.ca, cert_file=pair.cert, key_file=pair.key, is_member=True) if dials else tls_of(own)
    live = LiveTls(tls)
    valid = live.context.current
    expired(own, "server")
    with capture_logs() as logs:
        live.refresh()
        started = LiveTls(tls)
        started.refresh()
    assert live.context.current is valid
    assert [f"{pair.cert} expired" in logs[0]["reason"], logs[1]["certificate"], len(logs)] == [True, str(pair.cert), 2]

    own.renew_server()
    assert live.load_if_changed()
    assert started.load_if_changed()


def test_only_a_client_on_a_terminal_prompts_and_only_once(own: Certificates, monkeypatch: pytest.MonkeyPatch) -> None:
    pair = own.server
    key = serialization.load_pem_private_key(pair.key.read_bytes(), None)
    encryption = serialization.BestAvailableEncryption(b"secret")
    pair.key.write_bytes(key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption))
    answers = ["secret"]
    monkeypatch.setattr("getpass.getpass", lambda _: answers.pop())
    tls = ChannelTls(ca_file=own.ca, cert_file=pair.cert, key_file=pair.key)

    monkeypatch.setattr(os, "isatty", lambda _: False)
    with pytest.raises(OSError, match=f"{pair.key} is encrypted"):
        tls.context()

    monkeypatch.setattr(os, "isatty", lambda _: True)
    config = resolve({"peer-cert-file": str(pair.cert), "peer-key-file": str(pair.key)}, {})
    assert tls_problem(config, "native").startswith(f"--peer-key-file: the key {pair.key} is encrypted")
    tls.context()
    tls.context()
