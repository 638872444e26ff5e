"""A data directory is either created completely or created again, and is never used by the wrong member."""

import json
import stat
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from kvstore.settings.config import ServerConfig
from kvstore.store.data.directory import BootstrapError, OpenMember, open_member
from raft.types import Entry, HardState

CLUSTER = (("a", ("http://a:2380",)), ("b", ("http://b:2380",)), ("c", ("http://c:2380",)))


@pytest.fixture
def config(tmp_path: Path) -> ServerConfig:
    return ServerConfig(name="a", data_dir=tmp_path / "data", initial_cluster=CLUSTER, initial_cluster_given=True)


def close(member: OpenMember) -> None:
    member.storage.close()
    member.store.close()
    member.release()


def identity(config: ServerConfig) -> dict[str, Any]:
    fields: dict[str, Any] = json.loads((config.data_dir / "member.json").read_text())
    return fields


async def reopen(config: ServerConfig) -> OpenMember:
    close(await open_member(config))
    return await open_member(config)


async def test_new_data_directory_stores_the_initial_members_and_has_mode_700(config: ServerConfig) -> None:
    member = await open_member(config)
    assert [(one.name, one.peer_urls) for one in sorted(member.cluster.members(), key=lambda one: one.name)] == list(
        CLUSTER
    )
    assert member.loaded.configuration.voters == tuple(one.id for one in member.cluster.members())
    assert stat.S_IMODE(config.data_dir.stat().st_mode) == 0o700
    assert identity(config)["bootstrapped"] is True
    close(member)


async def test_restart_increments_the_boot_number_and_keeps_the_instance_id(config: ServerConfig) -> None:
    first = await open_member(config)
    close(first)
    second = await open_member(config)
    close(second)
    assert (first.identity.boot, second.identity.boot) == (1, 2)
    assert first.identity.instance == second.identity.instance != 0


async def test_bootstrap_is_redone_after_a_crash_during_the_first_start(config: ServerConfig) -> None:
    """Redoing it is safe at any point, because the member makes no promises to others before `bootstrapped` is set."""
    close(await open_member(config))
    fields = identity(config)
    (config.data_dir / "member.json").write_text(json.dumps(fields | {"bootstrapped": False}))
    member = await open_member(config)
    assert member.loaded.configuration.voters == tuple(one.id for one in member.cluster.members())
    assert f"{member.identity.instance:016x}" == fields["instance"]
    assert identity(config)["bootstrapped"] is True
    close(member)


async def test_data_directory_can_be_opened_by_only_one_process(config: ServerConfig) -> None:
    member = await open_member(config)
    with pytest.raises(BootstrapError, match="in use by another process"):
        await open_member(config)
    close(member)
    close(await open_member(config))


async def test_the_directory_of_another_member_is_refused(config: ServerConfig) -> None:
    close(await open_member(config))
    with pytest.raises(BootstrapError, match="belongs to member 'a', not to --name=b"):
        await open_member(replace(config, name="b"))
    close(await open_member(config))  # the refused start changed nothing


@pytest.mark.parametrize(
    "change", [{"initial_cluster_token": "other"}, {"initial_cluster": (("a", ("http://127.0.0.1:9",)), *CLUSTER[1:])}]
)
async def test_initial_settings_do_not_change_a_member_that_has_data(
    config: ServerConfig, change: dict[str, Any]
) -> None:
    first = await open_member(config)
    members = first.cluster.members()
    close(first)
    with capture_logs() as logs:
        member = await open_member(replace(config, **change))
    assert member.identity == replace(first.identity, boot=2)
    assert member.cluster.members() == members
    assert any(line["event"].startswith("ignoring --initial-cluster") for line in logs)
    close(member)


async def test_member_that_was_only_added_to_the_initial_cluster_is_logged(config: ServerConfig) -> None:
    close(await open_member(config))
    with capture_logs() as logs:
        close(await open_member(config))
        close(await open_member(replace(config, initial_cluster=(*CLUSTER, ("z", ("http://127.0.0.1:9",))))))
    assert [line["ignored"] for line in logs if "ignored" in line] == [["z"]]


async def test_member_restarts_with_a_changed_initial_cluster(config: ServerConfig) -> None:
    """Helm charts and operators change --initial-cluster when a cluster grows."""
    close(await open_member(config))
    member = await open_member(replace(config, initial_cluster=(*CLUSTER, ("d", ("http://127.0.0.1:9",)))))
    assert len(member.cluster.members()) == 3
    close(member)


async def test_member_restarts_without_initial_cluster_and_keeps_its_members(config: ServerConfig) -> None:
    close(await open_member(config))
    alone = replace(config, initial_cluster=CLUSTER[:1], initial_cluster_given=False)
    member = await open_member(alone)
    assert len(member.cluster.members()) == 3
    close(member)


async def test_joining_member_contacts_its_peers_only_if_it_has_no_data(config: ServerConfig) -> None:
    existing = replace(config, initial_cluster_state="existing")
    nowhere = (*CLUSTER[:1], ("b", ("http://127.0.0.1:1",)))
    asking = replace(existing, initial_cluster=nowhere, initial_advertise_peer_urls=CLUSTER[0][1])
    with pytest.raises(
        BootstrapError, match=r"none of http://127.0.0.1:1 is reachable.*start them or correct the flag"
    ):
        await open_member(asking)
    assert not (config.data_dir / "member.json").exists()
    close(await open_member(config))
    close(await open_member(existing))


async def test_a_log_that_is_behind_the_store_is_refused(config: ServerConfig) -> None:
    """This happens if an old copy of log/ is put beside a newer state/."""
    member = await open_member(config)
    member.storage.save(HardState(1, 0, 0), [Entry(index, 1, b"") for index in (1, 2, 3)], True)
    state = member.store.state
    from rocksdict import WriteBatch

    member.store.commit(WriteBatch(raw_mode=True), state._replace(applied_index=4, applied_term=1))
    await member.store.flush()
    close(member)
    with pytest.raises(BootstrapError, match="ends at entry 3, but the store has applied 4"):
        await open_member(config)


async def test_a_directory_of_etcd_is_refused(config: ServerConfig) -> None:
    (config.data_dir / "member" / "wal").mkdir(parents=True)
    with pytest.raises(BootstrapError, match="belongs to etcd"):
        await open_member(config)
