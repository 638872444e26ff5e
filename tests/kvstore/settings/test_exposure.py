"""A member refuses the settings that would open it to other machines."""

import os
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from kvstore.cli import etcd
from kvstore.cli.serve import serve
from kvstore.common.urls import is_local_peer
from kvstore.embedded import Member
from kvstore.member.opening import never_in_clear
from kvstore.settings.config import resolve
from kvstore.settings.exposure import check_closed
from kvstore.settings.values import SettingsError

TLS = {"cert-file": "a", "key-file": "a"}
PEER_TLS = {"peer-cert-file": "a", "peer-key-file": "a"}
PEER_CA = {"peer-trusted-ca-file": "a"}


def clients(url: str) -> dict[str, str]:
    return {"listen-client-urls": url, "advertise-client-urls": "http://localhost:2379"}


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        (clients("http://0.0.0.0:1"), "--listen-client-urls: no TLS at http://0.0.0.0:1"),
        (clients("http://[::]:1"), "--listen-client-urls: no TLS"),
        (clients("http://db.example:1"), "--listen-client-urls: no TLS"),
        (clients("http://10.0.0.1:1,https://10.0.0.1:2") | TLS, "no TLS at http://10.0.0.1:1\n"),
        ({"listen-client-http-urls": "http://10.0.0.1:1"}, "--listen-client-http-urls: no TLS"),
        ({"advertise-client-urls": "http://10.0.0.1:1"}, "--advertise-client-urls: no TLS"),
        ({"listen-peer-urls": "http://10.0.0.1:1"}, "--listen-peer-urls: no TLS"),
        ({"listen-peer-urls": "https://10.0.0.1:1"} | PEER_TLS, "--listen-peer-urls: no --peer-trusted-ca-file"),
        ({"listen-peer-urls": "https://10.0.0.1:1", "peer-auto-tls": "true"}, "no --peer-trusted-ca-file"),
        ({"initial-advertise-peer-urls": "http://10.0.0.1:1"}, "--initial-advertise-peer-urls: no TLS"),
        ({"initial-cluster": "default=http://localhost:2380,b=http://10.0.0.2:1"}, "--initial-cluster: no TLS"),
        ({"join": "localhost:1"}, "--listen-peer-urls: no TLS at http://0.0.0.0:2380"),
        ({"discovery-srv": "db.example"}, "--listen-peer-urls: no TLS at http://0.0.0.0:2380"),
        ({"join": "10.0.0.2:1", "listen-peer-urls": "http://localhost:1"}, "--join: no TLS at http://10.0.0.2:1"),
    ],
)
def test_open_settings_need_insecure(flags: dict[str, str], problem: str) -> None:
    with pytest.raises(SettingsError, match="refusing to start") as refusal:
        check_closed(resolve(flags, {}))
    assert problem in str(refusal.value)
    check_closed(resolve(flags, {"KVSTORE_INSECURE": "true"}))
    check_closed(etcd.settings([f"--{flag}={text}" for flag, text in flags.items()], {}))


@pytest.mark.parametrize(
    ("flags", "refuses_strangers"),
    [
        ({}, False),
        (clients("http://localhost:1,http://[::1]:2,http://127.0.0.2:3,unix://a"), False),
        ({"listen-metrics-urls": "http://0.0.0.0:1"}, False),
        ({"listen-peer-urls": "https://0.0.0.0:1", "join": "10.0.0.2:1"} | PEER_TLS | PEER_CA, False),
        (clients("https://0.0.0.0:1") | TLS, True),
        (clients("https://0.0.0.0:1") | {"auto-tls": "true"}, True),
        ({"listen-client-http-urls": "https://0.0.0.0:1"} | TLS, True),
        (clients("https://0.0.0.0:1") | TLS | {"trusted-ca-file": "a"}, False),
        (clients("https://0.0.0.0:1") | TLS | {"insecure": "true"}, False),
    ],
)
def test_closed_settings_start(flags: dict[str, str], refuses_strangers: bool) -> None:
    config = resolve(flags, {})
    check_closed(config)
    assert config.auth.refuses_strangers is refuses_strangers


def test_refusal_prints_the_remedies_and_touches_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert serve({"data-dir": str(tmp_path / "data"), "join": "localhost:1"}) == 2
    printed = capsys.readouterr().err
    assert "\n    kvstore key create cluster.key\n" in printed
    assert "KVSTORE_INSECURE=true" in printed
    assert not os.listdir(tmp_path)


def test_member_with_data_is_not_given_the_commands_for_a_new_cluster(tmp_path: Path) -> None:
    (tmp_path / "member.json").write_text('{"bootstrapped": true}')
    with pytest.raises(SettingsError, match=r"(?s)KVSTORE_INSECURE=true.*#move-a-running-cluster-to-tls") as refusal:
        check_closed(resolve({"data-dir": str(tmp_path), "join": "localhost:1"}, {}))
    assert "kvstore serve --cluster-key" not in str(refusal.value), "that would lock out its clients"


def test_embedded_member_is_closed_too() -> None:
    with pytest.raises(SettingsError, match="refusing to start"), Member(advertise_client_urls="http://10.0.0.1:1"):
        pass


def test_peer_on_another_machine_is_never_dialed_without_tls() -> None:
    dial = never_in_clear(lambda url, options: url)
    with capture_logs() as logs:
        assert dial("http://10.0.0.2:1", []) == dial("http://10.0.0.2:1", []) == "https://10.0.0.2:1"
        for url in ("http://localhost:1", "unix://a", "https://10.0.0.2:1"):
            assert dial(url, []) == url
    assert [line["peer_url"] for line in logs] == ["http://10.0.0.2:1"]


def test_caller_is_local_only_if_its_address_says_so() -> None:
    local = ("ipv4:127.0.0.1:1", "ipv6:%5B::1%5D:1", "ipv6:::1:1", "ipv6:[::ffff:127.0.0.1]:1", "unix:", "unix:/a")
    others = ("ipv4:10.0.0.1:1", "ipv6:%5Bfe80::1%25eth0%5D:1", "ipv6:[::ffff:10.0.0.1]:1", "unknown", "")
    assert [peer for peer in (*local, *others) if is_local_peer(peer)] == list(local)
