"""Each documented way to start members is closed to another machine. tools/live/chart checks the same for the Helm
chart.

Neither systemd nor a container engine takes part. A machine or a container is a network namespace, in which root runs
the manual's blocks, or the entry point and the variables of deploy/Dockerfile and compose.yaml on their volumes.
"""

import json
import re
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.jepsen.network import Network
from tests.jepsen.probe import missing, probe
from tests.project.docs.machines import HEALTHY, NAMES, THREE_HEALTHY, machines
from tests.support.builds import build_of, git
from tests.support.image import DOCKERFILE, compose_services, image_command
from tests.support.quiet.plugin import Quiet
from tests.support.releases import previous_release
from tests.support.stranger import captured, packet_socket, refusals
from tests.support.waiting import WAIT_SECONDS, wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(560)]

WORKDIR = re.findall(r"(?m)^WORKDIR (.*)", DOCKERFILE)[-1]
IMAGE_VARIABLES = dict(re.findall(r"\b((?:ETCD|XDG)_\w+)=(\S+)", DOCKERFILE)) | {"PATH": f"{sys.prefix}/bin:/usr/bin"}
SINGLE = {"entrypoint": image_command("ENTRYPOINT"), "environment": {}, "volumes": [f"kvstore:{WORKDIR}"]}
THREE = ("m1", "m2", "m3")
PUT = ["kvctl", "put", "private-key", "private-value"]


@pytest.fixture
def network() -> Iterator[Network]:
    if reason := missing(("ip netns", "bridge", "veth"), probe()):
        pytest.skip(reason)
    with Network(list(NAMES)) as network:
        yield network


class Containers:
    def __init__(self, network: Network, folder: Path, services: dict[str, Any]) -> None:
        self._network = network
        self._folder = folder
        self._services = services
        hosts = {"localhost": "127.0.0.1"} | network.address
        (folder / "hosts").write_text("".join(f"{address} {name}\n" for name, address in hosts.items()))

    def _start(self, name: str, words: list[str], **options: Any) -> subprocess.Popen[str]:
        service = self._services[name]
        script = f"mount --bind {self._folder}/hosts /etc/hosts; mount -t tmpfs none /var/lib; mount -t tmpfs none /mnt"
        for volume, target in (one.split(":") for one in service["volumes"]):
            script += f"; mkdir -p {self._folder / volume} {target}; mount --bind {self._folder / volume} {target}"
        script += f"; cd {WORKDIR}; exec {shlex.join(words)}"
        command = [*self._network.enter(name), "unshare", "--mount", "sh", "-ec", script]
        return subprocess.Popen(command, env=IMAGE_VARIABLES | service["environment"], text=True, **options)

    def run(self, name: str, words: list[str]) -> tuple[int, str]:
        """Run a command as `docker exec` does, and return its exit code and output."""
        with self._start(name, words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
            output = process.communicate(timeout=2 * WAIT_SECONDS)[0]
        return process.returncode, output

    @contextmanager
    def up(self, *names: str) -> Iterator[None]:
        """Start containers together, and wait until they pass the image's health check."""
        with ExitStack() as stack:
            members = {
                name: stack.enter_context(self._start(name, self._services[name]["entrypoint"])) for name in names
            }
            for member in members.values():
                stack.callback(member.terminate)
            for name, member in members.items():
                check = [str(member.pid) if word == "1" else word for word in image_command("HEALTHCHECK")]
                wait_for(lambda name=name, check=check: self.run(name, check)[0] == 0, f"{name} is healthy", 120)
            yield


def check_closed(network: Network, put: Callable[[], object]) -> None:
    """`put` runs PUT on another machine than m1."""
    print(*refusals(network.enter("admin"), network.address["m1"]), sep="\n")
    packets = captured(network.inside("m1", packet_socket), put)
    assert packets
    assert b"private-" not in packets
    print(f"no key or value in {len(packets)} bytes")


def put_from_the_host(network: Network, url: str) -> None:
    command = [*network.enter("admin"), *PUT]
    assert subprocess.check_output(command, env=IMAGE_VARIABLES | {"KVSTORE_URL": url}) == b"OK\n"


def test_members_under_systemd_are_closed(network: Network, tmp_path: Path, quiet: Quiet) -> None:
    quiet.begin_faults()  # the members log the stranger
    with machines(tmp_path, quiet, network) as site:
        site.configure("m1 m2 m3")
        site.paste("m1 m2 m3", "deploy#3-start")
        site.run("m1", HEALTHY, THREE_HEALTHY)
        check_closed(network, lambda: site.run("m2", f"{shlex.join(PUT)} --endpoints 10.0.0.1:2379", "OK"))
        site.run("m1", "kvctl member list | wc -l; kvctl get --prefix '' --keys-only", r"\A3\nprivate-key\s*\Z")


def test_a_single_container_is_closed_and_keeps_its_key(network: Network, tmp_path: Path) -> None:
    address = network.address["m1"]
    containers = Containers(network, tmp_path, {"m1": SINGLE})
    with containers.up("m1"):
        # The capture needs a client on another machine, which has no published port on its own localhost here.
        root = tmp_path / "kvstore/root"
        put = [*PUT, f"--endpoints=https://{address}:2379", f"--cert={root}/tls.crt", f"--key={root}/tls.key"]
        command = [*network.enter("admin"), *put, "--insecure-skip-tls-verify"]
        check_closed(network, lambda: subprocess.run(command, env=IMAGE_VARIABLES, check=True))
        assert containers.run("m1", ["kvctl", "member", "list"])[1].count("\n") == 1
    key = (tmp_path / "kvstore/cluster.key").read_bytes()
    with containers.up("m1"):
        assert containers.run("m1", ["kvctl", "get", "--prefix", ""]) == (0, "private-key\nprivate-value\n")
    assert (tmp_path / "kvstore/cluster.key").read_bytes() == key


def test_members_of_the_compose_file_are_closed_and_admit_a_fourth(network: Network, tmp_path: Path) -> None:
    containers = Containers(network, tmp_path, compose_services())
    with containers.up(*THREE, "m4"):
        assert [file.name for file in (tmp_path / "key").iterdir()] == ["cluster.key"]
        check_closed(network, lambda: containers.run("m2", [*PUT, "--endpoints=m1:2379"]))
        assert containers.run("m3", ["kvctl", "get", "--prefix", ""]) == (0, "private-key\nprivate-value\n")
        code, output = containers.run("m1", ["kvctl", "endpoint", "status", "--cluster", "-w", "json"])
        assert (code, len(json.loads(output))) == (0, 4)


def test_plain_members_of_the_previous_compose_file_need_the_variable(network: Network, tmp_path: Path) -> None:
    previous = compose_services(git("show", f"{previous_release()}:deploy/compose.yaml").stdout)
    for service in previous.values():
        service["environment"] |= {"PYTHONPATH": str(build_of(previous_release()))}
    containers = Containers(network, tmp_path, previous)
    with containers.up(*THREE):
        url = f"kvstore://{network.address['m1']}"
        assert b"private-value" in captured(
            network.inside("m1", packet_socket), lambda: put_from_the_host(network, url)
        )

    services = compose_services()
    code, output = Containers(network, tmp_path, services).run("m1", services["m1"]["entrypoint"])
    assert (code, "KVSTORE_INSECURE=true" in output, list((tmp_path / "key").iterdir())) == (2, True, [])

    containers = Containers(network, tmp_path, compose_services(KVSTORE_INSECURE="true"))
    with containers.up(*THREE):
        assert containers.run("m3", ["kvctl", "get", "--prefix", ""]) == (0, "private-key\nprivate-value\n")
