"""Helpers for members that start by bootstrapping, by joining, or from a snapshot file."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kvstore.settings.config import ServerConfig
from kvstore.store.data.directory import BootstrapError, OpenMember
from tests.kvstore.operations.backup.files import save
from tests.kvstore.store.live import Live, LiveMember
from tests.kvstore.store.state.support import State
from tests.support.ports import free_ports


def configs(live: Live, *names: str) -> list[ServerConfig]:
    urls = tuple(f"http://127.0.0.1:{port}" for port in free_ports(len(names)))
    more: dict[str, Any] = {"join": urls, "bootstrap_expect": len(urls), "initial_advertise_peer_urls": ()}
    more |= {"initial_cluster_given": False}
    return [
        live.config(name, url, initial_cluster=((name, ()),), **more) for name, url in zip(names, urls, strict=True)
    ]


def joining(live: Live, name: str, *addresses: str, **settings: Any) -> ServerConfig:
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    config = live.config(name, url, join=addresses, initial_cluster=((name, (url,)),), initial_cluster_given=False)
    return replace(config, **settings)


def peer_url(member: LiveMember) -> str:
    return member.config.listen_peer_urls[0]


async def why_not(config: ServerConfig) -> str:
    """Open a member that must fail to start, and return the error message."""
    member = LiveMember(config)
    with pytest.raises(BootstrapError) as caught:
        await member.open()
    return str(caught.value)


@pytest.fixture
async def file(tmp_path: Path) -> Path:
    state = State(tmp_path / "s")
    for number in range(300):
        await state.put(b"k%d" % (number % 100), b"v" * number)
    await save(state.store, tmp_path / "file.db")
    state.close()
    return tmp_path / "file.db"


def close(member: OpenMember) -> None:
    member.storage.close()
    member.store.close()
    member.release()
