"""An etcd configuration file given with --config-file means the same to kvstore as to etcd."""

from collections.abc import Callable
from pathlib import Path

import pytest

from kvstore.cli.etcd import settings
from kvstore.kvctl.settings import _file_layer
from kvstore.settings.config import ServerConfig, TracingSettings, resolve
from kvstore.settings.file import read_file
from kvstore.settings.values import SettingsError

# A configuration as k3s and RKE2 write it, without their certificates.
RKE2 = """
advertise-client-urls: http://127.0.0.1:2379
client-transport-security:
  cert-file: ""
  client-cert-auth: false
  key-file: ""
  trusted-ca-file: ""
data-dir: /var/lib/rancher/rke2/server/db/etcd
election-timeout: 5000
experimental-initial-corrupt-check: true
experimental-watch-progress-notify-interval: 5000000000
heartbeat-interval: 500
initial-advertise-peer-urls: http://127.0.0.1:2380
initial-cluster: server-1=http://127.0.0.1:2380
initial-cluster-state: new
listen-client-http-urls: http://127.0.0.1:2382
listen-client-urls: http://127.0.0.1:2379
listen-metrics-urls: http://127.0.0.1:2381
listen-peer-urls: http://127.0.0.1:2380
log-outputs:
- stderr
logger: zap
name: server-1
snapshot-count: 10000
"""

Write = Callable[[str], dict[str, str]]


@pytest.fixture
def write(tmp_path: Path) -> Write:
    """Return a function that writes a config file and returns the flags that select it."""

    def write(content: str) -> dict[str, str]:
        (tmp_path / "etcd.yaml").write_text(content)
        return {"config-file": str(tmp_path / "etcd.yaml")}

    return write


@pytest.mark.parametrize(
    ("value", "seconds"),
    [
        ("5000000000", 5.0),
        ("5e+09", 5.0),  # the way that templates write large numbers
        ('"5000000000"', 5.0),
        ("100000000", 0.1),
        ("600000000000", 600.0),
        ("5s", 5.0),
        ("1m30s", 90.0),
        ("60", 60.0),  # kvstore reads small numbers as seconds
        ("2.5", 2.5),
    ],
)
@pytest.mark.parametrize(
    ("key", "field"),
    [
        ("watch-progress-notify-interval", "watch_progress_notify_interval"),
        ("experimental-watch-progress-notify-interval", "watch_progress_notify_interval"),
        ("corrupt-check-time", "corrupt_check_time"),
        ("experimental-corrupt-check-time", "corrupt_check_time"),
        ("compact-hash-check-time", "compact_hash_check_time"),
        ("experimental-compact-hash-check-time", "compact_hash_check_time"),
    ],
)
def test_duration_without_a_unit_is_nanoseconds_if_large_and_seconds_if_small(
    write: Write, key: str, field: str, value: str, seconds: float
) -> None:
    assert getattr(resolve(write(f"{key}: {value}"), {}), field) == seconds


def test_integers_in_float_notation_are_accepted(write: Write) -> None:
    config = resolve(write("quota-backend-bytes: 8.589934592e+09\nsnapshot-count: 1e+04\nmax-learners: 3.0"), {})
    assert (config.quota_backend_bytes, config.snapshot_count, config.max_learners) == (8 << 30, 10_000, 3)


def test_small_duration_without_a_unit_gets_a_note_that_it_means_seconds(write: Write) -> None:
    [note] = resolve(write("corrupt-check-time: 60"), {}).notes
    assert note.startswith("corrupt-check-time in ")
    assert "60 is read as seconds; write 60s" in note
    assert resolve(write("corrupt-check-time: 0\nwatch-progress-notify-interval: 5000000000"), {}).notes == ()


@pytest.mark.parametrize(
    ("content", "text"),
    [
        ("corrupt-check-time: 2592000", "2592000 has no clear unit: write it as for example 500ms, 10m"),
        ("auto-compaction-retention: 0.5", "0.5 has no clear unit: write 0.5h for hours, or for example 30m"),
        ('auto-compaction-retention: "1.0"', "1.0 has no clear unit"),
        ("discovery-config: {token: a, client: {endpoints: [http://a:1]}}", "discovery-config: token in "),
        ("discovery-config: {client: {endpoints: [http://a:1]}}", "discovery-config: client: endpoints in "),
        ("socket-options: {reuse: true}", "socket-options: reuse in "),
        ("wal-dir: /fast", "wal-dir in "),
    ],
)
def test_ambiguous_or_unsupported_settings_are_rejected(write: Write, content: str, text: str) -> None:
    with pytest.raises(SettingsError) as error:
        resolve(write(content), {})
    assert text in str(error.value)


def test_duration_without_a_unit_is_seconds_in_flags_and_variables() -> None:
    """etcd requires a unit there, but kvstore accepts plain seconds."""
    assert resolve({"corrupt-check-time": "60"}, {}).corrupt_check_time == 60.0
    assert resolve({}, {"ETCD_CORRUPT_CHECK_TIME": "60"}).corrupt_check_time == 60.0
    with pytest.raises(SettingsError, match="ETCD_CORRUPT_CHECK_TIME: 5000000000 has no clear unit"):
        resolve({}, {"ETCD_CORRUPT_CHECK_TIME": "5000000000"})


@pytest.mark.parametrize("value", ["", "~", '""', "[]"])
def test_key_without_a_value_uses_the_default(write: Write, value: str) -> None:
    keys = (
        *("name", "data-dir", "initial-cluster", "initial-cluster-state", "initial-cluster-token"),
        *("listen-client-urls", "listen-peer-urls", "initial-advertise-peer-urls", "advertise-client-urls"),
        *("snapshot-count", "election-timeout", "quota-backend-bytes", "pre-vote", "log-level", "host-whitelist"),
        *("auto-compaction-retention", "auto-compaction-mode", "watch-progress-notify-interval", "auth-token"),
        *("wal-dir", "discovery", "enable-v2", "max-wals", "feature-gates", "client-transport-security"),
    )
    content = "\n".join(f"{key}: {'' if key.endswith('security') else value}" for key in keys)
    assert resolve(write(content), {}) == ServerConfig()


def test_config_file_may_omit_the_advertised_client_urls(write: Write) -> None:
    """With flags, both etcd and kvstore require --advertise-client-urls along with --listen-client-urls."""
    config = resolve(write("listen-client-urls: http://10.0.0.1:2379"), {})
    assert config.advertise_client_urls == ("http://localhost:2379",)
    flags = [f"--config-file={write('listen-client-urls: http://a:2379')['config-file']}"]
    assert settings(flags, {"ETCD_ADVERTISE_CLIENT_URLS": "http://a:2379"}).advertise_client_urls == (
        "http://localhost:2379",
    )
    [note] = config.notes
    assert "is http://localhost:2379, as in etcd; clients on other machines cannot use it" in note


def test_initial_cluster_is_not_enforced_if_the_files_token_is_empty(write: Write) -> None:
    """A data directory that was created from such a file need not agree with the file's current settings."""
    cluster = "initial-cluster: default=http://localhost:2380\n"
    assert not resolve(write(f"{cluster}initial-cluster-token:"), {}).initial_cluster_given
    assert resolve(write(f"{cluster}initial-cluster-token: a"), {}).initial_cluster_given
    given = {"KVSTORE_INITIAL_CLUSTER_TOKEN": "a"}
    assert resolve(write(f"{cluster}initial-cluster-token:"), given).initial_cluster_given


def test_keys_of_current_etcd_releases_are_accepted(write: Write) -> None:
    config = resolve(
        write(
            "experimental-snapshot-catch-up-entries: 7\nenable-pprof: true\n"
            "experimental-enable-distributed-tracing: true\n"
            "distributed-tracing-address: localhost:4317\n"
            "socket-options: {reuse-port: true, reuse-address: false}\n"
            "discovery-config: {token: '', client: {endpoints: [], dial-timeout: 2000000000, secure: {cert: ''}}}\n"
            "unsafe-no-fsync: true\n"
        ),
        {},
    )
    assert config.snapshot_catchup_entries == 7
    assert config.tracing == TracingSettings("localhost:4317", "etcd", "default", 0)
    assert [note.partition(" in ")[0] for note in config.notes] == [
        "enable-pprof",
        "socket-options: reuse-port",
        "discovery-config: client: dial-timeout",
        "unsafe-no-fsync",
    ]


def test_allowed_client_names_and_hosts_are_read_from_the_file(write: Write) -> None:
    """etcd has no flag for the allowed common names of clients, only this key in the file."""
    urls = "listen-client-urls: https://127.0.0.1:1\nadvertise-client-urls: https://127.0.0.1:1\n"
    files = "cert-file: c, key-file: k, trusted-ca-file: a"
    for key, field in (("allowed-cn", "allowed_names"), ("allowed-hostname", "allowed_hosts")):
        config = resolve(write(f"{urls}client-transport-security: {{{files}, {key}: [x, y]}}"), {})
        assert getattr(config.client_tls, field) == ("x", "y")


def test_variable_that_overrides_a_file_setting_gets_a_note(write: Write) -> None:
    flags = write("quota-backend-bytes: 1000\nsnapshot-count: 7\nmax-learners: 3\nexperimental-max-learners:")
    environment = {"ETCD_QUOTA_BACKEND_BYTES": "2000", "KVSTORE_SNAPSHOT_COUNT": "7"}
    config = resolve(flags, environment)
    assert (config.quota_backend_bytes, config.snapshot_count, config.max_learners) == (2000, 7, 3)
    assert config.notes == (
        f"quota-backend-bytes in {flags['config-file']} has no effect, because ETCD_QUOTA_BACKEND_BYTES is set",
    )
    assert resolve(flags, {"ETCD_EXPERIMENTAL_MAX_LEARNERS": "5"}).max_learners == 5


def test_variable_overrides_a_file_setting_given_under_an_alias(write: Write) -> None:
    assert resolve(write("experimental-max-learners: 3"), {"ETCD_MAX_LEARNERS": "5"}).max_learners == 5


@pytest.mark.parametrize("by", ["flag", "variable"])
def test_in_etcd_mode_the_config_file_overrides_all_other_settings(write: Write, by: str) -> None:
    file = write(RKE2)["config-file"]
    arguments = ["--quota-backend-bytes=5", *([f"--config-file={file}"] if by == "flag" else [])]
    environment = {"ETCD_DATA_DIR": "/elsewhere", "KVSTORE_NAME": "x", "ETCD_SNAPSHOT_COUNT": "3"}
    config = settings(arguments, environment | ({"ETCD_CONFIG_FILE": file} if by == "variable" else {}))
    assert (config.name, config.quota_backend_bytes, config.snapshot_count) == ("server-1", 0, 10000)
    assert config.data_dir == Path("/var/lib/rancher/rke2/server/db/etcd")
    assert config.watch_progress_notify_interval == 5.0
    assert config.initial_corrupt_check
    origin = "--config-file" if by == "flag" else "ETCD_CONFIG_FILE"
    assert config.notes == (
        "--quota-backend-bytes, KVSTORE_NAME, ETCD_DATA_DIR, ETCD_SNAPSHOT_COUNT: no effect, because "
        f"{origin} overrides all other settings",
    )


def test_in_etcd_mode_a_file_without_a_data_dir_uses_etcds_default(write: Write) -> None:
    assert settings(["--data-dir=x", f"--config-file={write('name: a')['config-file']}"], {}).data_dir == Path("a.etcd")


@pytest.mark.parametrize("text", ["012345", "0x1F", "1_000", "1.10", "12:30", "no", "On", ".inf", "2026-02-30", "+7"])
def test_text_stays_as_it_was_written(write: Write, text: str) -> None:
    path = Path(write(f"join-token: {text}\ncert-file: {text}\ncors:\n- {text}")["config-file"])
    assert [value.text for value in read_file(path, []).values()] == [text] * 3
    path.write_text(f"password: {text}")
    assert _file_layer(path, {})["password"].text == text


def test_numbers_and_booleans_have_all_spellings_of_yaml(write: Write) -> None:
    path = Path(write("snapshot-count: 0x10\npre-vote: no\nvote-after: 1:30\nzone: ~")["config-file"])
    assert [value.text for value in read_file(path, []).values()] == ["16", "false", "90", ""]


@pytest.mark.parametrize("text", ["off", "Off", "False", "NO"])
def test_proxy_can_be_turned_off_in_all_spellings_of_yaml(write: Write, text: str) -> None:
    assert resolve(write(f"name: a\nproxy: {text}"), {}).name == "a"


@pytest.mark.parametrize(("line", "directory"), [("name: 01", "1.kvstore"), ("data-dir: 01", "1")])
def test_the_data_directory_is_where_earlier_releases_put_it(write: Write, line: str, directory: str) -> None:
    assert resolve(write(line), {}).data_dir == Path(directory)


@pytest.mark.parametrize(("text", "number"), [("0x10", "16"), ("010", "8"), ("10_000", "10000"), ("30m", "30m")])
def test_compaction_retention_is_a_number_in_all_spellings_of_yaml(write: Write, text: str, number: str) -> None:
    path = Path(write(f"auto-compaction-retention: {text}")["config-file"])
    assert read_file(path, [])["auto-compaction-retention"].text == number
