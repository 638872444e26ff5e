"""The cluster key's file, its settings and its certificates, without a running member."""

import asyncio
import os
import ssl
import time
from pathlib import Path

import pytest
from cryptography import x509
from typer.testing import CliRunner

from kvstore.cli.commands import app
from kvstore.client.errors import NotConnected
from kvstore.common.client_urls import parse_endpoints
from kvstore.kvctl.failures import explain
from kvstore.member import own_certificates
from kvstore.member.cluster_key import ClusterKey, KeyFileError
from kvstore.member.own_certificates import OwnCertificates
from kvstore.member.tls import server_tls
from kvstore.operations.gateway.metrics.certificates import valid_until
from kvstore.settings.config import resolve
from kvstore.settings.values import SettingsError
from kvstore.store.joining.srv_records import with_discovered_peers
from kvstore.store.joining.static_join import JoinRefused
from tests.support.certificates import Certificates, KeyFiles

YEAR = 365 * 86400


def issue(files: KeyFiles, **flags: str) -> OwnCertificates:
    config = resolve({"cluster-key": str(files.key)} | {flag.replace("_", "-"): flags[flag] for flag in flags}, {})
    return OwnCertificates(config, config.cluster_key)


def certificate_in(path: Path) -> x509.Certificate:
    return x509.load_pem_x509_certificate(path.read_bytes())


def test_create_writes_a_private_file_and_never_overwrites_one(tmp_path: Path) -> None:
    path = KeyFiles(tmp_path).key
    content = path.read_bytes()
    result = CliRunner().invoke(app, ["key", "create", str(path)])
    assert (result.exit_code, result.stderr) == (1, f"kvstore: {path} cannot be created: File exists\n")
    assert path.read_bytes() == content
    assert path.stat().st_mode & 0o777 == 0o600


def test_credentials_are_private_and_lack_the_cluster_key(tmp_path: Path) -> None:
    files = KeyFiles(tmp_path)
    url = parse_endpoints(f"kvstores://a,b?credentials={files.root}")
    assert url.files == {"cacert": files.ca, "cert": files.client.cert, "key": files.client.key}
    assert set(files.root.iterdir()) == set(url.files.values())
    for path in url.files.values():
        assert path.stat().st_mode & 0o077 == 0
        assert files.key.read_text().splitlines()[-2] not in path.read_text()


@pytest.mark.parametrize("user", ["", "x" * 65])
def test_name_that_no_certificate_can_hold_is_refused(tmp_path: Path, user: str) -> None:
    result = CliRunner().invoke(app, ["key", "credentials", str(KeyFiles(tmp_path).key), user, str(tmp_path / "out")])
    assert result.exit_code == 1
    assert "1 to 64 bytes" in result.stderr


def test_unusable_file_is_named_but_not_quoted(tmp_path: Path, certificates: Certificates) -> None:
    files = KeyFiles(tmp_path)
    key = files.key.read_bytes()
    path = tmp_path / "bad.key"
    with pytest.raises(KeyFileError, match=f"^{path} cannot be read: No such file"):
        ClusterKey(path)

    path.touch(0o600)
    for content in (
        b"",
        key[:-60],
        files.ca.read_bytes(),
        files.client.cert.read_bytes() + files.client.key.read_bytes(),
        KeyFiles(tmp_path, "other").ca.read_bytes() + key,
        key + certificates.ca.read_bytes(),
    ):
        path.write_bytes(content)
        with pytest.raises(KeyFileError, match=f"^{path} is not a cluster key; `kvstore key create` writes one$"):
            ClusterKey(path)

    files.key.chmod(0o440)  # as Kubernetes mounts a Secret
    ClusterKey(files.key)
    files.key.chmod(0o644)
    with pytest.raises(KeyFileError, match=f"^{files.key} is open to every user"):
        ClusterKey(files.key)


def test_key_changes_the_defaults() -> None:
    config = resolve({"cluster-key": "k", "join": "10.0.0.1:2380"}, {})
    assert config.listen_client_urls == ("https://0.0.0.0:2379",)
    assert config.listen_peer_urls == ("https://0.0.0.0:2380",)
    assert config.join == ("https://10.0.0.1:2380",)
    assert not config.enable_client_metrics


@pytest.mark.parametrize(
    ("flag", "text"),
    [
        ("listen-client-urls", "http://0.0.0.0:2379"),
        ("listen-peer-urls", "http://0.0.0.0:2380"),
        ("cert-file", "member.crt"),
        ("peer-auto-tls", "true"),
        ("client-crl-file", "revoked.crl"),
        ("rpc", "grpcio"),
    ],
)
def test_setting_that_contradicts_the_key_is_refused(flag: str, text: str) -> None:
    with pytest.raises(SettingsError, match=f"^--{flag}: .*--cluster-key"):
        resolve({"cluster-key": "k", "advertise-client-urls": "https://a:2379", flag: text}, {})


@pytest.mark.parametrize("host", ["10.0.0.1", "kv.example", "localhost", "127.0.0.1"])
def test_strict_client_accepts_the_members_hosts(tmp_path: Path, host: str) -> None:
    files = KeyFiles(tmp_path)
    own = issue(files, advertise_client_urls="https://10.0.0.1:2379", tls_san="kv.example")
    context = ssl.create_default_context(cafile=files.ca)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client = context.wrap_bio(to_client, to_server, server_hostname=host)
    server = server_tls(own.config.client_tls).context().wrap_bio(to_server, to_client, server_side=True)
    for end in (client, server):
        with pytest.raises(ssl.SSLWantReadError):
            end.do_handshake()
    client.do_handshake()
    server.do_handshake()


@pytest.mark.parametrize("error", [-50 * YEAR, 50 * YEAR])
async def test_wrong_clock_isolates_no_member(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: int) -> None:
    files = KeyFiles(tmp_path)
    now = time.time()
    with monkeypatch.context() as wrong:
        wrong.setattr(time, "time", lambda: now + error)
        own = issue(files)
    for path in (own.config.peer_tls.cert_file, own.config.peer_tls.ca_file):
        certificate = certificate_in(path)
        assert (certificate.not_valid_before_utc.year, certificate.not_valid_after_utc.year) == (1970, 9999)

    monkeypatch.setattr(own_certificates, "POLL_SECONDS", 0)
    renewal = asyncio.create_task(own.renew(clock=time.time_ns))
    while not now < certificate_in(own.config.client_tls.cert_file).not_valid_after_utc.timestamp() < now + YEAR:
        assert not renewal.done()
        await asyncio.sleep(0)
    renewal.cancel()


@pytest.mark.parametrize(
    ("flag", "text"),
    [
        ("listen-client-urls", "https://0.0.0.0:2379,http://127.0.0.1:2378"),
        ("listen-client-http-urls", "http://127.0.0.1:2378"),
        ("advertise-client-urls", "http://a:2378"),
        ("listen-peer-urls", "https://0.0.0.0:2380,http://127.0.0.1:2381"),
        ("initial-advertise-peer-urls", "http://a:2381"),
        ("initial-cluster", "default=https://localhost:2380,b=http://b:2380"),
        ("join", "a:2380,http://b:2380"),
    ],
)
def test_plain_url_needs_the_setting_for_a_move(tmp_path: Path, flag: str, text: str) -> None:
    (tmp_path / "member.json").write_text('{"bootstrapped": true}')
    settings = {"cluster-key": "k", "data-dir": str(tmp_path), "advertise-client-urls": "https://a:2379"}
    assert resolve(settings, {}).auth.is_required
    with pytest.raises(SettingsError, match=f"^--{flag}: .*use https://.*--moving-to-cluster-key"):
        resolve(settings | {flag: text}, {})
    assert not resolve(settings | {flag: text, "moving-to-cluster-key": "true"}, {}).auth.is_required


def test_new_member_cannot_claim_to_move(tmp_path: Path) -> None:
    settings = {"cluster-key": "k", "data-dir": str(tmp_path)}
    with pytest.raises(SettingsError, match=r"^--moving-to-cluster-key: only a member with data"):
        resolve(settings | {"moving-to-cluster-key": "true"}, {})
    with pytest.raises(SettingsError, match=r"^--listen-peer-urls: .*use https://$"):
        resolve(settings | {"listen-peer-urls": "http://127.0.0.1:3"}, {})


def test_move_needs_the_key_and_a_secure_peer_port() -> None:
    with pytest.raises(SettingsError, match=r"^--moving-to-cluster-key: --cluster-key is also required"):
        resolve({"moving-to-cluster-key": "true"}, {})
    with pytest.raises(SettingsError, match=r"^--listen-peer-urls: .*https://"):
        resolve({"cluster-key": "k", "moving-to-cluster-key": "true", "listen-peer-urls": "http://127.0.0.1:3"}, {})


@pytest.mark.parametrize(("flag", "text"), [("tls-san", "bücher.example"), ("advertise-client-urls", "https://bü:1")])
def test_host_that_no_certificate_can_hold_is_blamed_on_its_flag(flag: str, text: str) -> None:
    with pytest.raises(SettingsError, match=f"^--{flag}: .*ASCII"):
        resolve({"cluster-key": "k", flag: text}, {})


def test_key_is_refused_on_a_system_without_memory_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.platform", "darwin")
    with pytest.raises(SettingsError, match=r"^--cluster-key: .*Linux"):
        resolve({"cluster-key": "k"}, {})


def test_expiry_metric_omits_the_certificates_that_a_member_issues_itself(tmp_path: Path) -> None:
    own = issue(KeyFiles(tmp_path))
    assert valid_until(own.config) == {}


async def test_member_with_the_key_ignores_plain_srv_records(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.discovery._query", lambda _, name: [] if "-ssl" in name else ["127.0.0.1:1"])
    config = resolve({"cluster-key": "k", "discovery-srv": "example.test", "discovery-dns": "127.0.0.1:1"}, {})
    with pytest.raises(JoinRefused, match="no SRV record _etcd-server-ssl"):
        await with_discovered_peers(config, has_data=False)


@pytest.mark.parametrize(
    ("flags", "peer_url"),
    [
        ({}, "https://localhost:2380"),
        ({"advertise-client-urls": "https://192.0.2.1:2379,https://127.0.0.1:2379"}, "https://192.0.2.1:2380"),
        ({"advertise-client-urls": "https://[fd00::1]:1", "listen-peer-urls": "https://[::]:2"}, "https://[fd00::1]:2"),
        ({"advertise-client-urls": "https://a:1", "initial-advertise-peer-urls": "https://b:2"}, "https://b:2"),
    ],
)
def test_peers_reach_a_member_at_the_host_of_its_clients(flags: dict[str, str], peer_url: str) -> None:
    assert resolve({"cluster-key": "k"} | flags, {}).initial_advertise_peer_urls == (peer_url,)


def test_credentials_command_says_what_it_wrote(tmp_path: Path) -> None:
    result = CliRunner().invoke(app, ["key", "credentials", str(KeyFiles(tmp_path).key), "ann", str(tmp_path / "out")])
    assert result.stderr.startswith(f"kvstore: {tmp_path}/out has the credentials of the user ann until 20")


def test_kvctl_blames_no_member_for_a_certificate() -> None:
    error = NotConnected("cannot connect to a: certificate verify failed")
    assert str(explain(error)).endswith("verify failed; nothing was sent")


def test_credentials_keep_the_owner_and_mode_of_their_files(tmp_path: Path) -> None:
    files = KeyFiles(tmp_path)
    owner = (1234, 5678) if os.geteuid() == 0 else (os.geteuid(), os.getegid())
    os.chown(files.client.key, *owner)
    files.client.key.chmod(0o640)
    before = files.client.key.read_bytes()
    files.credentials("root")
    after = files.client.key.stat()
    assert files.client.key.read_bytes() != before
    assert (after.st_uid, after.st_gid, after.st_mode & 0o777) == (*owner, 0o640)
    assert len(list(files.root.iterdir())) == 3


@pytest.mark.parametrize(
    "text", ["https://db.example", "db.example:2379", "a b", "[::1]", "10.0.0.0/8", "10.0.0.256", "db..example", "*"]
)
def test_further_name_that_is_no_host_is_refused(text: str) -> None:
    hosts = "db,*.example.com,10.0.0.1,::1,my_service.1a"
    assert resolve({"cluster-key": "key", "tls-san": hosts}, {}).cluster_key.hosts == tuple(hosts.split(","))
    with pytest.raises(SettingsError, match=r"--tls-san: .* is no host name or IP address"):
        resolve({"cluster-key": "key", "tls-san": f"{hosts},{text}"}, {})
