"""Tests the sources of settings, their precedence, and the errors for invalid settings."""

from dataclasses import replace
from pathlib import Path

import pytest

from kvstore.cli import etcd
from kvstore.rpc.options import REQUEST_OVERHEAD_BYTES
from kvstore.settings.compatible import COMPATIBLE
from kvstore.settings.config import ServerConfig, TlsFiles, resolve
from kvstore.settings.flags import _SERVED, SETTINGS
from kvstore.settings.values import SettingsError


def test_default_config_is_one_member_with_etcds_defaults() -> None:
    config = resolve({}, {})
    assert config == ServerConfig()
    assert config.initial_cluster == (("default", ("http://localhost:2380",)),)
    assert config.request_timeout == 7.0
    assert config.max_request_bytes + REQUEST_OVERHEAD_BYTES == 2 * 1024 * 1024


def test_precedence_is_flag_then_kvstore_variable_then_etcd_variable_then_file(tmp_path: Path) -> None:
    file = tmp_path / "member.yaml"
    file.write_text("name: file\nsnapshot-count: 4\nheartbeat-interval: 14\nelection-timeout: 1400\n")
    environment = {
        "ETCD_CONFIG_FILE": str(file),
        "ETCD_NAME": "etcd",
        "ETCD_SNAPSHOT_COUNT": "3",
        "ETCD_HEARTBEAT_INTERVAL": "13",
        "KVSTORE_NAME": "ours",
        "KVSTORE_SNAPSHOT_COUNT": "2",
    }
    config = resolve({"name": "flag"}, environment)
    assert (config.name, config.snapshot_count, config.heartbeat_interval, config.election_timeout) == (
        "flag",
        2,
        13,
        1400,
    )


def test_config_file_accepts_lists_numbers_and_booleans(tmp_path: Path) -> None:
    file = tmp_path / "member.yaml"
    file.write_text(
        "listen-client-urls: [http://10.0.0.1:2379, http://127.0.0.1:2379]\n"
        "advertise-client-urls: http://10.0.0.1:2379\n"
        "pre-vote: false\nsnapshot-count: 7\ninitial-cluster-token:\n"
    )
    config = resolve({"config-file": str(file)}, {})
    assert config.listen_client_urls == ("http://10.0.0.1:2379", "http://127.0.0.1:2379")
    assert config.pre_vote is False
    assert config.snapshot_count == 7


def test_every_setting_has_a_default_that_is_accepted() -> None:
    given = {
        flag: setting.default for flag, setting in SETTINGS.items() if setting.default and flag != "listen-client-urls"
    }
    # These fields depend on whether a setting was given explicitly.
    found = replace(resolve(given, {}), initial_cluster_given=False, vote_after=0.0, learner_forwards=False)
    assert replace(found, corrupt_check_time_given=False) == ServerConfig()


def test_initial_cluster_is_sorted_and_a_member_may_have_two_urls() -> None:
    config = resolve(
        {
            "name": "a",
            "initial-cluster": "b=http://b:1,a=http://a:2,a=http://a:1",
            "initial-advertise-peer-urls": "http://a:1,http://a:2",
        },
        {},
    )
    assert config.initial_cluster == (("a", ("http://a:1", "http://a:2")), ("b", ("http://b:1",)))
    assert config.data_dir == Path("a.kvstore")


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        ({"nam": "x"}, "--nam: there is no such setting; did you mean name?"),
        ({"name": ""}, "is not a valid member name"),
        ({"snapshot-count": "many"}, "--snapshot-count: 'many' is not a whole number"),
        ({"snapshot-count": "0"}, "--snapshot-count: must be at least 1, not 0"),
        ({"pre-vote": "maybe"}, "--pre-vote: 'maybe' is neither true nor false"),
        ({"initial-cluster-state": "old"}, "must be one of new, existing"),
        ({"listen-peer-urls": ""}, "--listen-peer-urls: a URL is required"),
        ({"listen-metrics-urls": "unixs:///x"}, "unixs:///x: TLS is not possible there"),
        ({"listen-peer-urls": "unixs:///x"}, "members do not use TLS on a Unix socket"),
        ({"listen-peer-urls": "unix:///x", "join": "a:1"}, "--join: does not work with unix:// peer URLs"),
        ({"discovery-token": "x"}, "list the members with --initial-cluster"),
        ({"join": "unix:///x"}, "--join: does not work with unix:// peer URLs"),
        ({"listen-metrics-urls": "unix://"}, "a URL such as http://127.0.0.1:2379"),
        ({"rpc": "grpc"}, "must be one of native, grpcio"),
        ({"max-concurrent-streams": "0"}, "--max-concurrent-streams: must be between 1 and 4294967295, not 0"),
        ({"listen-peer-urls": "a:2380"}, "a URL such as http://127.0.0.1:2379 is needed"),
        ({"listen-peer-urls": "http://a"}, "host and port are needed"),
        ({"listen-peer-urls": "http://a:99999"}, "ort"),
        ({"listen-peer-urls": "http://a:1/x"}, "nothing may follow the port"),
        ({"listen-client-urls": "http://a:2379"}, "--advertise-client-urls is also required"),
        ({"election-timeout": "400"}, "must be at least 5 times --heartbeat-interval"),
        ({"election-timeout": "60000"}, "must be between 1 and 50000"),
        ({"watch-progress-notify-interval": "soon"}, "is not a duration"),
        ({"initial-cluster": "b=http://b:1"}, "this member, --name=default, is not in it; it has b"),
        ({"initial-cluster": "default=http://b:1"}, "but --initial-advertise-peer-urls is http://localhost:2380"),
        ({"initial-cluster": "default"}, "expected name=url"),
        ({"initial-cluster": "default=http://b:1,b=http://b:1"}, "the same URL twice"),
        ({"join": "10.0.0.1"}, "--join: '10.0.0.1' is not HOST:PORT"),
        ({"join": "a:1", "initial-cluster": "default=http://localhost:2380"}, "replaces --initial-cluster"),
        ({"wal-dir": "x"}, "--wal-dir: not supported by this version"),
        ({"auto-compaction-retention": "-1"}, "'-1' is not a duration"),
        ({"auto-compaction-retention": "1h", "auto-compaction-mode": "revision"}, "'1h' is not a whole number"),
        ({"auto-compaction-mode": "never"}, "must be one of periodic, revision"),
        ({"proxy": "on"}, "not supported by this version"),
        ({"config-file": "/nowhere.yaml"}, "/nowhere.yaml cannot be read"),
    ],
)
def test_invalid_setting_gets_a_one_line_error_with_advice(flags: dict[str, str], text: str) -> None:
    with pytest.raises(SettingsError) as error:
        resolve(flags, {})
    assert text in str(error.value)
    assert "\n" not in str(error.value)


def test_config_file_may_have_tabs_between_words(tmp_path: Path) -> None:
    file = tmp_path / "member.yaml"
    file.write_text("name:\tm1\t# the first\nheartbeat-interval: 100\t\n")
    assert resolve({"config-file": str(file)}, {}).name == "m1"


@pytest.mark.parametrize(
    ("content", "text"),
    [
        ("nme: x", "nme in {file}: there is no such setting; did you mean name?"),
        ("- a", "must contain `name: value` lines"),
        ("a: [", "is not YAML"),
        ("name: {a: b}", "must be a string, a number, a list, true or false"),
        ("client-transport-security: {cert-file: x}", "cert-file in {file}: --key-file is also required"),
        ("peer-transport-security: [x]", "peer-transport-security in {file} must contain `name: value` lines"),
        ("peer-transport-security: {cert: x}", "cert in {file}: there is no such setting"),
        ("peer-transport-security: {auto-tls: true}", "auto-tls in {file}: no URL of --listen-peer-urls is https://"),
    ],
)
def test_invalid_config_file_gets_an_error_that_names_the_file(tmp_path: Path, content: str, text: str) -> None:
    file = tmp_path / "member.yaml"
    file.write_text(content)
    with pytest.raises(SettingsError) as error:
        resolve({"config-file": str(file)}, {})
    assert text.format(file=file) in str(error.value)


def test_no_flag_is_declared_twice() -> None:
    assert len(SETTINGS) == len([*_SERVED, *COMPATIBLE])


def test_one_address_is_enough_to_join() -> None:
    config = resolve({"name": "m4", "join": "10.0.0.1:2380"}, {})
    assert config.join == ("http://10.0.0.1:2380",)
    assert config.listen_peer_urls == ("http://0.0.0.0:2380",)
    assert config.initial_advertise_peer_urls == ()  # determined when the member joins
    tls = {"peer-cert-file": "c", "peer-key-file": "k", "listen-peer-urls": "https://10.0.0.4:2380"}
    config = resolve({"join": "m1:2380, http://m2:2380", **tls}, {})
    assert config.join == ("https://m1:2380", "http://m2:2380")
    assert config.listen_peer_urls == ("https://10.0.0.4:2380",)


def test_an_error_names_the_environment_variable() -> None:
    with pytest.raises(SettingsError, match="ETCD_ELECTION_TIMEOUT"):
        resolve({}, {"ETCD_ELECTION_TIMEOUT": "x"})


def test_etcd_flags_without_effect_are_accepted_with_a_note() -> None:
    config = resolve({"enable-v2": "true", "max-wals": "3", "logger": "zap", "log-outputs": "stderr"}, {})
    assert config.notes == ("--enable-v2 has no effect in this version", "--max-wals has no effect in this version")


def test_unknown_variable_gets_a_note_and_an_empty_variable_is_ignored() -> None:
    config = resolve({}, {"KVSTORE_PORT": "tcp://10.0.0.1", "ETCD_NAME": ""})
    assert config.name == "default"
    assert config.notes == ("KVSTORE_PORT is not a setting and has no effect",)


@pytest.mark.parametrize("name", ["KVSTORE_URL", "KVSTORE_ENDPOINTS", "KVSTORE_TOKEN_FILE"])
def test_variable_of_the_clients_gets_no_note(name: str) -> None:
    assert resolve({}, {name: "anything"}).notes == ()


@pytest.mark.parametrize(
    ("text", "seconds"), [("10m", 600.0), ("1h30m", 5400.0), ("500ms", 0.5), ("5", 5.0), ("1ms", 0.1), ("0", 600.0)]
)
def test_duration_setting_is_parsed_into_seconds(text: str, seconds: float) -> None:
    assert resolve({"watch-progress-notify-interval": text}, {}).watch_progress_notify_interval == seconds


# TLS and listeners

SECURE = {"listen-client-urls": "https://127.0.0.1:1", "advertise-client-urls": "https://127.0.0.1:1"}
SECURE_PEER = {
    "listen-peer-urls": "https://127.0.0.1:2",
    "initial-advertise-peer-urls": "https://127.0.0.1:2",
}
PAIR = {"cert-file": "c", "key-file": "k"}
PEER_PAIR = {"peer-cert-file": "c", "peer-key-file": "k"}


@pytest.mark.parametrize(
    ("flags", "client", "peer"),
    [
        ({}, None, None),
        ({**SECURE, **PAIR}, TlsFiles(cert_file=Path("c"), key_file=Path("k")), None),
        ({**SECURE_PEER, **PEER_PAIR}, None, TlsFiles(cert_file=Path("c"), key_file=Path("k"))),
        (
            {**SECURE, **PAIR, "client-cert-auth": "true", "trusted-ca-file": "a"},
            TlsFiles(cert_file=Path("c"), key_file=Path("k"), ca_file=Path("a"), client_auth=True),
            None,
        ),
        (  # Like etcd, a member requires client certificates as soon as a trusted CA is set.
            {**SECURE_PEER, **PEER_PAIR, "peer-trusted-ca-file": "a"},
            None,
            TlsFiles(cert_file=Path("c"), key_file=Path("k"), ca_file=Path("a"), client_auth=True, of_its_address=True),
        ),
        (
            {**PAIR, "listen-metrics-urls": "https://127.0.0.1:3"},
            TlsFiles(cert_file=Path("c"), key_file=Path("k")),
            None,
        ),
    ],
)
def test_tls_flags_resolve_to_client_and_peer_tls_files(
    flags: dict[str, str], client: TlsFiles | None, peer: TlsFiles | None
) -> None:
    config = resolve(flags, {})
    assert (config.client_tls, config.peer_tls) == (client, peer)


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        (SECURE, "--listen-client-urls: https://127.0.0.1:1: https:// needs --cert-file and --key-file"),
        (SECURE_PEER, "--listen-peer-urls: https://127.0.0.1:2: https:// needs --peer-cert-file and --peer-key-file"),
        ({**SECURE_PEER, **PAIR}, "https:// needs --peer-cert-file"),
        ({"listen-metrics-urls": "https://a:3"}, "https:// needs --cert-file"),
        ({"listen-client-http-urls": "https://a:3"}, "https:// needs --cert-file"),
        ({**SECURE, "cert-file": "c"}, "--cert-file: --key-file is also required"),
        ({**SECURE, "key-file": "k"}, "--key-file: --cert-file is also required"),
        ({"peer-cert-file": "c"}, "--peer-cert-file: --peer-key-file is also required"),
        ({**SECURE, **PAIR, "client-cert-auth": "true"}, "--client-cert-auth: --trusted-ca-file is also required"),
        (
            {**SECURE_PEER, **PEER_PAIR, "peer-client-cert-auth": "true"},
            "--peer-client-cert-auth: --peer-trusted-ca-file is also required",
        ),
        (
            {**PAIR, "client-cert-auth": "true", "trusted-ca-file": "a"},
            "--client-cert-auth: certificates are not checked at http://localhost:2379",
        ),
        ({**PAIR, "trusted-ca-file": "a"}, "--trusted-ca-file: certificates are not checked"),
        ({"trusted-ca-file": "a"}, "--trusted-ca-file: certificates are not checked"),
        ({"client-cert-auth": "maybe"}, "'maybe' is neither true nor false"),
        (
            {"listen-metrics-urls": "http://localhost:2379"},
            "--listen-metrics-urls: http://localhost:2379 is already used by --listen-client-urls",
        ),
        ({"listen-client-http-urls": "http://localhost:2380/"}, "is already used by --listen-client-http-urls"),
    ],
)
def test_incomplete_tls_or_conflicting_listener_settings_are_rejected(flags: dict[str, str], text: str) -> None:
    with pytest.raises(SettingsError) as error:
        resolve(flags, {})
    assert text in str(error.value)


def test_tls_can_be_configured_by_variables_and_etcds_file_sections(tmp_path: Path) -> None:
    file = tmp_path / "member.yaml"
    file.write_text(
        "listen-client-urls: https://127.0.0.1:1\nadvertise-client-urls: https://127.0.0.1:1\n"
        "listen-peer-urls: https://127.0.0.1:2\n"
        "client-transport-security:\n  cert-file: c\n  key-file: file\n  client-cert-auth: true\n"
        "  trusted-ca-file: a\n  auto-tls: false\n"
        "peer-transport-security:\n  cert-file: pc\n  key-file: pk\n"
    )
    environment = {"ETCD_CONFIG_FILE": str(file), "KVSTORE_KEY_FILE": "ours", "ETCD_KEY_FILE": "etcds"}
    config = resolve({}, environment)
    assert config.client_tls == TlsFiles(
        cert_file=Path("c"), key_file=Path("ours"), ca_file=Path("a"), client_auth=True
    )
    assert config.peer_tls == TlsFiles(cert_file=Path("pc"), key_file=Path("pk"))


def test_http_url_alongside_https_is_accepted_with_a_note() -> None:
    """As in etcd, the certificate is ignored on the http:// URL."""
    config = resolve({**SECURE, **PAIR, "listen-client-http-urls": "http://127.0.0.1:3"}, {})
    assert config.notes == (
        "--listen-client-http-urls: http://127.0.0.1:3 does not use TLS, so --cert-file has no effect there",
    )
    assert config.listen_client_http_urls == ("http://127.0.0.1:3",)


def test_rpc_implementation_is_chosen_by_a_flag_or_a_variable() -> None:
    assert resolve({"rpc": "grpcio"}, {}).rpc == "grpcio"
    assert resolve({}, {"KVSTORE_RPC": "native"}).rpc == "native"
    assert resolve({}, {}).rpc == ""


@pytest.mark.parametrize(
    ("mode", "text", "retention"),
    [
        ("periodic", "0", 0.0),
        ("periodic", "1", 3600.0),
        ("periodic", "1h30m", 5400.0),
        ("periodic", "500ms", 0.5),
        ("revision", "1000", 1000.0),
        ("revision", "0", 0.0),
    ],
)
def test_auto_compaction_retention_uses_etcds_units(mode: str, text: str, retention: float) -> None:
    found = resolve({"auto-compaction-mode": mode, "auto-compaction-retention": text}, {})
    assert (found.auto_compaction_mode, found.auto_compaction_retention) == (mode, retention)


def test_a_listen_url_that_a_wildcard_covers_is_not_bound_again() -> None:
    urls = "http://[::]:1,http://0.0.0.0:1,http://[::1]:1,http://[::1]:2,unix://a"
    found = resolve({"listen-metrics-urls": urls}, {}).listen_metrics_urls
    assert found == ("http://0.0.0.0:1", "http://[::1]:2", "unix://a")


def test_members_are_compared_daily_except_under_kvstore_etcd() -> None:
    default = resolve({}, {})
    assert (default.corrupt_check_time, default.corrupt_check_time_given) == (24 * 3600, False)
    assert etcd.settings([], {}).corrupt_check_time == 0
    assert etcd.settings(["--corrupt-check-time=1m"], {}).corrupt_check_time == 60
