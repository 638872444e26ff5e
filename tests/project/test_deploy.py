"""Tests deploy/Dockerfile, compose.yaml and kvstore.service by running their commands without Docker or systemd.

These runs were made by hand, and no test repeats them:

- kvstore.service with systemd 252 in a container: `kill -9`, reload, a removed member, and backups to `/mnt/backups`.
- compose.yaml with `docker compose` 5.6 and Debian's `docker-compose` 1.29, but with another entry point. Its present
  one and the image's have run only as local processes, here and in test_deploy_closed.py.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

import psutil
import pytest
import yaml

from kvstore.cli.container import PLAIN_URLS, member_variables
from kvstore.cli.health import health_url, member_config
from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from kvstore.settings.config import resolve
from kvstore.settings.exposure import check_closed
from kvstore.store.membership.rejections import REMOVED_FILE
from tests.support.certificates import Certificates
from tests.support.cluster import Cluster, Member, clean_environment
from tests.support.image import DEPLOY, DOCKERFILE, compose_services, image_command, image_variables
from tests.support.waiting import WAIT_SECONDS, wait_for

PROGRAM = [sys.executable, "-u", "-m", "kvstore", "serve"]  # not forked, so its flags show in /proc


def enter(folder: Path, entrypoint: list[str], **variables: str) -> tuple[int, dict[str, str], str]:
    """Run an entry point in `folder`, and return its exit code, the environment of `kvstore serve`, and its errors."""
    programs = folder / "bin"
    programs.mkdir(exist_ok=True)
    (programs / "kvstore").write_text(f'#!/bin/sh\n[ $1 = serve ] && exec env\nexec {sys.prefix}/bin/kvstore "$@"\n')
    (programs / "kvstore").chmod(0o755)
    environment = image_variables() | {"PATH": f"{programs}:{sys.prefix}/bin:{os.defpath}", "ETCD_DATA_DIR": "data"}
    done = subprocess.run(
        entrypoint, cwd=folder, env=environment | variables, capture_output=True, text=True, check=False
    )
    return done.returncode, dict(line.split("=", 1) for line in done.stdout.splitlines()), done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("insecure", "scheme"), [("", "https"), ("true", "http")])
def test_members_of_the_compose_file_share_a_key_unless_they_are_insecure(
    tmp_path: Path, insecure: str, scheme: str
) -> None:
    services = compose_services(KVSTORE_INSECURE=insecure)
    for name, service in services.items():
        assert service["environment"] == services["m1"]["environment"] | {"KVSTORE_NAME": name}
        assert f"key:{Path(service['environment']['SHARED_CLUSTER_KEY']).parent}" in service["volumes"]

    key = tmp_path / "shared.key"
    variables = services["new"]["environment"] | {"SHARED_CLUSTER_KEY": str(key)}
    config = resolve({}, enter(tmp_path, services["new"]["entrypoint"], **variables)[1])
    check_closed(config)
    assert key.exists() == (config.cluster_key is not None) == (not insecure)
    assert config.join == tuple(f"{scheme}://m{number}:2380" for number in (1, 2, 3))
    assert (*config.listen_client_urls, *config.listen_peer_urls) == (
        f"{scheme}://0.0.0.0:2379",
        f"{scheme}://0.0.0.0:2380",
    )
    assert config.initial_advertise_peer_urls == (f"{scheme}://new:2380",)
    assert config.advertise_client_urls == (f"{scheme}://new:2379",)


@pytest.mark.slow
def test_image_creates_a_key_once_and_none_for_a_member_with_data(tmp_path: Path) -> None:
    entrypoint = image_command("ENTRYPOINT")
    key = tmp_path / "cluster.key"
    options = tmp_path / ".config/kvctl.yaml"
    config = resolve({}, enter(tmp_path, entrypoint)[1])
    assert (config.cluster_key.file, config.listen_client_urls) == (key, ("https://0.0.0.0:2379",))
    assert key.stat().st_mode & 0o777 == 0o600
    assert all(Path(file).exists() for file in yaml.safe_load(options.read_text()).values())

    created = key.read_bytes()
    (tmp_path / "data").mkdir()
    (tmp_path / "data/member.json").write_text('{"bootstrapped": true}')
    assert (enter(tmp_path, entrypoint)[0], key.read_bytes()) == (0, created)

    key.unlink()
    code, _, error = enter(tmp_path, entrypoint)
    assert (code, "KVSTORE_INSECURE=true" in error, key.exists()) == (2, True, False)

    variables = enter(tmp_path, entrypoint, KVSTORE_INSECURE="true")[1]
    assert resolve({}, variables).listen_client_urls == ("http://0.0.0.0:2379",)
    assert (key.exists(), options.exists()) == (False, False)


@pytest.mark.parametrize(
    "flags",
    [
        {"insecure": "true"},
        {"join": "m1:2380"},
        {"discovery-srv": "example.com"},
        {"initial-cluster": "a=https://a:2380,b=https://b:2380"},
        {"cert-file": "own.crt"},
        {"advertise-client-urls": "http://kvstore:2379"},
    ],
    ids=str,
)
def test_image_gives_no_key_to_a_member_with_peers_or_other_wishes(flags: dict[str, str]) -> None:
    assert member_variables(flags, image_variables()) == image_variables()


def test_a_given_key_replaces_the_images_plain_urls() -> None:
    assert PLAIN_URLS.items() < image_variables().items()
    flags = {"cluster-key": "mounted.key", "join": "m1:2380"}
    config = resolve(flags, member_variables(flags, image_variables()))
    assert (config.cluster_key.file, config.listen_peer_urls) == (Path("mounted.key"), ("https://0.0.0.0:2380",))


def test_image_copies_only_from_folders_that_a_clean_clone_has() -> None:
    """BuildKit accepts a pattern without a match only if the folders before its first wildcard exist."""
    copies = re.findall(r"(?m)^COPY (?!--from)(.*) \S+$", DOCKERFILE)
    sources = " ".join(copies).split()
    assert "kvstore" in sources
    assert [source for source in sources if source.startswith("build/")] == []


def health_check(member: Member, **variables: str) -> tuple[int, str]:
    """Run the image's HEALTHCHECK, with this member as process 1."""
    words = [str(member.pid) if word == "1" else word for word in image_command("HEALTHCHECK")]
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
        ("python /opt/kvstore/bin/kvstore serve", {}, "https://0.0.0.0:2379"),
        ("docker-init -- python -m kvstore.cli.container --insecure", {}, "http://0.0.0.0:2379"),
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
    (tmp_path / "python").write_text('#!/bin/sh\necho "$$ python $*"\n')
    (tmp_path / "python").chmod(0o755)
    service = compose_services()["m1"]
    environment = {"PATH": f"{tmp_path}:{os.defpath}", "ETCD_DATA_DIR": str(tmp_path)}
    start = partial(subprocess.Popen, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    with start([*service["entrypoint"], "--flag"]) as process:
        expected = f"{process.pid} {shlex.join(image_command('ENTRYPOINT'))} --flag\n"
        assert process.communicate()[0] == expected, "the member gets the container's signals"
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
