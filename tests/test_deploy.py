"""The settings that members get in containers, from deploy/Dockerfile and compose.yaml. Needs no container engine."""

import re
from pathlib import Path
from urllib.parse import urlsplit

import yaml

from kvstore.settings.config import ServerConfig, resolve

DEPLOY = Path(__file__).parent.parent / "deploy"


def image_variables() -> dict[str, str]:
    """The image's variables. It must have no CMD, since compose cannot remove one and flags win over all variables."""
    text = (DEPLOY / "Dockerfile").read_text()
    assert not re.search(r"^CMD", text, re.MULTILINE)
    return dict(re.findall(r"\b(ETCD_\w+)=(\S+)", text))


def compose_configs() -> dict[str, ServerConfig]:
    """The settings of each service, with the five members of five.env."""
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


def test_the_image_alone_is_a_member_that_its_host_can_reach() -> None:
    config = resolve({}, image_variables())
    assert config.listen_client_urls == ("http://0.0.0.0:2379",)
    assert config.listen_peer_urls == ("http://127.0.0.1:2380",)  # localhost is also ::1, which may not exist
