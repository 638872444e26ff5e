"""Tests deploy/Dockerfile, compose.yaml and kvstore.service by running their commands without Docker or systemd.

These runs were made by hand, and no test repeats them:

- kvstore.service with systemd 252 in a container: `kill -9`, reload, a removed member, and backups to `/mnt/backups`.
- compose.yaml with `docker compose` 5.6 and Debian's `docker-compose` 1.29. The entry point that idles a removed
  member ran only as a local process.
"""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import psutil
import pytest
import yaml

from kvstore.cli.health import health_url, member_config
from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from kvstore.server.members.rejections import REMOVED_FILE
from kvstore.settings.config import ServerConfig, resolve
from tests.support.certificates import Certificates
from tests.support.cluster import Cluster, Member, clean_environment
from tests.support.waiting import WAIT_SECONDS, wait_for

DEPLOY = Path(__file__).parent.parent / "deploy"
PROGRAM = [sys.executable, "-u", "-m", "kvstore", "serve"]  # not forked, so its flags show in /proc


def image_variables() -> dict[str, str]:
    """Return the image's environment variables.

    The image must have no CMD, because compose cannot remove one and its flags would override all variables.
    """
    text = (DEPLOY / "Dockerfile").read_text()
    assert not re.search(r"^CMD", text, re.MULTILINE)
    return dict(re.findall(r"\b(ETCD_\w+)=(\S+)", text))


def compose_configs() -> dict[str, ServerConfig]:
    """Return the settings of each compose service, using the five members of five.env."""
    members = (DEPLOY / "five.env").read_text().partition("MEMBERS=")[2].splitlines()[0]
    text = re.sub(r"\$\{MEMBERS:-[^}]*\}", members, (DEPLOY / "compose.yaml").read_text())
    services = yaml.safe_load(text)["services"]
    return {name: resolve({}, image_variables() | service["environment"]) for name, service in services.items()}


def test_members_of_the_compose_file_listen_for_peers_and_clients() -> None:
    found = compose_configs()
    assert list(found) == ["m1", "m2", "m3", "m4", "m5", "new"]
    for name, config in found.items():
        assert config.name == name
        assert {urlsplit(url).hostname for url in (*config.listen_peer_urls, *config.listen_client_urls)} == {"0.0.0.0"}
        assert config.initial_advertise_peer_urls == dict(config.initial_cluster)[name] == (f"http://{name}:2380",)
        assert {urlsplit(url).hostname for url in config.advertise_client_urls} == {name}
        assert config.data_dir == Path("/var/lib/kvstore/data")


def test_the_added_member_joins_the_compose_cluster() -> None:
    found = compose_configs()
    assert set(found["new"].join) <= {url for config in found.values() for url in config.initial_advertise_peer_urls}


def test_cluster_key_secures_every_member_of_the_compose_file() -> None:
    plain = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    secure = yaml.safe_load((DEPLOY / "compose.key.yaml").read_text())["services"]
    for name, service in plain.items():
        config = resolve({}, image_variables() | service["environment"] | secure[name]["environment"])
        assert [config.cluster_key.file] == [Path("/run/secrets", secret) for secret in secure[name]["secrets"]]
        assert config.initial_advertise_peer_urls == (f"https://{name}:2380",)
        assert config.advertise_client_urls == (f"https://{name}:2379",)


def test_image_defaults_give_a_single_member_that_its_host_can_reach() -> None:
    config = resolve({}, image_variables())
    assert config.listen_client_urls == ("http://0.0.0.0:2379",)
    assert config.listen_peer_urls == ("http://127.0.0.1:2380",)  # not localhost, whose ::1 may not exist


def test_image_copies_only_from_folders_that_a_clean_clone_has() -> None:
    """BuildKit accepts a pattern without a match only if the folders before its first wildcard exist."""
    copies = re.findall(r"(?m)^COPY (?!--from)(.*) \S+$", (DEPLOY / "Dockerfile").read_text())
    sources = " ".join(copies).split()
    assert "kvstore" in sources
    assert [source for source in sources if source.startswith("build/")] == []


def health_check(member: Member, **variables: str) -> tuple[int, str]:
    """Run the image's HEALTHCHECK, with this member as process 1."""
    (command,) = re.findall(r"(?m)^HEALTHCHECK .* CMD (.*)", (DEPLOY / "Dockerfile").read_text())
    words = [str(member.pid) if word == "1" else word for word in json.loads(command)]
    environment = clean_environment() | image_variables() | {"PATH": str(Path(sys.executable).parent)} | variables
    done = subprocess.run(words, env=environment, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.slow
def test_the_health_check_needs_no_login_and_sees_an_alarm(tmp_path: Path) -> None:
    with Cluster(1, tmp_path, program=PROGRAM, flags=["--host-whitelist=kvstore.example"]) as cluster:
        member = cluster.members[0]
        alarm = rpc_pb2.AlarmRequest(action=rpc_pb2.AlarmRequest.ACTIVATE, alarm=rpc_pb2.AlarmType.NOSPACE)
        maintenance = rpc_pb2_grpc.MaintenanceStub(member.channel)
        auth = rpc_pb2_grpc.AuthStub(member.channel)
        maintenance.Alarm(alarm)
        assert health_check(member) == (1, f'{member.client_url}: {{"health":"false","reason":"ALARM NOSPACE"}}\n')
        alarm.action = rpc_pb2.AlarmRequest.DEACTIVATE
        maintenance.Alarm(alarm)
        auth.UserAdd(rpc_pb2.AuthUserAddRequest(name="root", password="secret"))
        auth.RoleAdd(rpc_pb2.AuthRoleAddRequest(name="root"))
        auth.UserGrantRole(rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root"))
        auth.AuthEnable(rpc_pb2.AuthEnableRequest())
        assert health_check(member) == (0, f'{member.client_url}: {{"health":"true","reason":""}}\n')


@pytest.mark.slow
def test_the_health_check_presents_a_certificate(tmp_path: Path, certificates: Certificates) -> None:
    with Cluster(1, tmp_path, program=PROGRAM, tls=certificates) as cluster:
        member = cluster.members[0]
        other = certificates.other
        assert health_check(member)[0] == 0
        code, output = health_check(member, KVCTL_CERT=str(other.cert), KVCTL_KEY=str(other.key))
        assert (code, output.startswith(member.client_url)) == (1, True), "the member's CA has not signed this one"


@pytest.mark.slow
@pytest.mark.parametrize("flag", ["--listen-metrics-urls=unix://{}/metrics", "--rpc=grpcio"])
def test_health_check_works_without_http_on_the_client_port(tmp_path: Path, flag: str) -> None:
    flags = ["--rpc=grpcio", flag.format(tmp_path)]
    with Cluster(1, tmp_path, program=PROGRAM, flags=flags) as cluster:
        member = cluster.members[0]
        code, output = health_check(member, KVCTL_ENDPOINTS=member.client_url)
        assert (code, output.startswith("unix://")) == (0, "unix" in flag), output


@pytest.mark.parametrize(
    ("command", "variables", "url"),
    [
        ("python /opt/kvstore/bin/kvstore serve", {}, "http://0.0.0.0:2379"),
        ("sh -c start", {"KVSTORE_LISTEN_CLIENT_URLS": "http://0.0.0.0:1"}, "http://0.0.0.0:1"),
        ("docker-init -- kvstore serve --name kvstore --listen-client-urls http://[::]:1", {}, "http://[::]:1"),
        ("python /opt/kvstore/bin/kvstore-etcd -listen-client-http-urls=http://0.0.0.0:1", {}, "http://0.0.0.0:1"),
        (
            "kvstore serve --auto-tls --listen-client-urls=https://a:1 --listen-metrics-urls=http://a:2",
            {},
            "http://a:2",
        ),
        (
            "kvstore serve --auto-tls --listen-client-urls=https://a:1 --listen-metrics-urls=https://a:2",
            {},
            "https://a:1",
        ),
    ],
)
def test_health_check_derives_its_url_from_the_members_command_and_environment(
    command: str, variables: dict[str, str], url: str
) -> None:
    assert health_url(member_config(command.split(), image_variables() | variables)) == url


@pytest.mark.slow
def test_compose_leaves_a_removed_member_idle(tmp_path: Path) -> None:
    (tmp_path / "kvstore").write_text('#!/bin/sh\necho "$$ $*"\n')
    (tmp_path / "kvstore").chmod(0o755)
    service = yaml.safe_load((DEPLOY / "compose.yaml").read_text().replace("$$", "$"))["services"]["m1"]
    environment = {"PATH": f"{tmp_path}:{os.defpath}", "ETCD_DATA_DIR": str(tmp_path)}
    start = partial(subprocess.Popen, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    with start([*service["entrypoint"], "--flag"]) as process:
        assert process.communicate()[0] == f"{process.pid} serve --flag\n", "the member gets the container's signals"
    (tmp_path / REMOVED_FILE).touch()
    with start(service["entrypoint"], start_new_session=True) as process:
        try:
            assert "was removed from the cluster" in process.stdout.readline()
            wait_for(psutil.Process(process.pid).children, "the container is idle")
            process.terminate()
            assert process.wait(WAIT_SECONDS) == 0
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def unit(key: str) -> str:
    return " ".join(re.findall(rf"(?m)^{key}=(.*)", (DEPLOY / "kvstore.service").read_text()))


@pytest.mark.slow
def test_systemd_unit_does_not_start_a_removed_member(tmp_path: Path) -> None:
    condition = shlex.split(unit("ExecCondition").replace("${KVSTORE_DATA_DIR}", str(tmp_path)))
    assert subprocess.call(condition) == 0
    (tmp_path / REMOVED_FILE).touch()
    assert subprocess.call(condition) == 1


def test_systemd_unit_may_write_to_the_backup_folders_that_the_manual_names() -> None:
    pages = "".join(page.read_text() for page in DEPLOY.parent.glob("docs/operations/*.md"))
    folder = r"(/[\w/-]+)"
    named = set(re.findall(rf"(?i)backup.(?:dir|url)(?:=|: )(?:file://)?{folder}", pages))
    writable = [f"/var/lib/{unit('StateDirectory')}", *re.findall(folder, unit("ReadWritePaths"))]
    writable += re.findall(f"ReadWritePaths=-?{folder}", pages)
    assert "/mnt/backups/kvstore" in named
    assert {path for path in named if not any(map(Path(path).is_relative_to, writable))} == set()


def test_systemd_unit_may_write_the_audit_file_that_the_manual_names() -> None:
    page = (DEPLOY.parent / "docs/operations/audit-log.md").read_text()
    [file] = re.findall(r"KVSTORE_AUDIT_LOG=([\w/.]+)", page)
    assert Path(file).parent == Path("/var/log", unit("LogsDirectory"))
