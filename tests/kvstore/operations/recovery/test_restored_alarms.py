"""The alarm of a comparison is about one member's copy. A new cluster neither inherits it nor hides it."""

from contextlib import closing
from pathlib import Path

import pytest

from kvstore.common.reserved import COMPARISON
from kvstore.embedded import Member
from kvstore.operations.consistency.comparison import NOBODY
from kvstore.operations.debug.state import open_state
from kvstore.pb.rpc_pb2 import AlarmRequest, AlarmType
from kvstore.store.data.folders import StateFolders
from kvstore.store.data.layout import BootstrapError
from kvstore.store.state.cluster.alarms import apply_alarm
from kvstore.store.state.cluster.members import ClusterTable
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.store import MvccStore, StoreOptions
from tests.kvstore.operations.recovery.support import kvctl, restore, running


def directory_with_alarm(path: Path, *, names_member: bool) -> Path:
    with running(path) as client:
        client.put("k", "v")
    with closing(MvccStore.open(StateFolders(path).open_current(), StoreOptions())) as store:
        [member] = ClusterTable(store).members()
        request = AlarmRequest(
            action=AlarmRequest.ACTIVATE, memberID=member.id if names_member else NOBODY, alarm=AlarmType.CORRUPT
        )
        group = WriteGroup(store, emit_events=False)
        apply_alarm(group, request, COMPARISON)
        group.commit(store.applied_index, store.applied_term)
    return path


def test_restored_member_with_the_id_of_a_wrong_one_serves(tmp_path: Path) -> None:
    old = directory_with_alarm(tmp_path / "old", names_member=True)
    restored = restore(tmp_path, old)
    with closing(open_state(old)) as before, closing(open_state(restored.data_dir)) as after:
        assert ClusterTable(before).members()[0].id == ClusterTable(after).members()[0].id
    with running(restored.data_dir) as client:
        assert not client.alarms().alarms
        assert client.get("k").kvs[0].value == b"v"
    assert "the data of embedded was found to be wrong" in restored.said


def test_forced_cluster_has_no_dispute(tmp_path: Path) -> None:
    with running(directory_with_alarm(tmp_path / "old", names_member=False), force_new_cluster="true") as client:
        assert not client.alarms().alarms


def test_endpoint_is_healthy_beside_an_alarm_that_does_not_affect_it(tmp_path: Path) -> None:
    with Member(directory_with_alarm(tmp_path / "old", names_member=False), corrupt_check_time="0") as member:
        assert "CORRUPT" in kvctl("alarm", "list", f"--endpoints={member.address}")[1]
        assert kvctl("endpoint", "health", f"--endpoints={member.address}")[0] == 0


def test_wrong_member_cannot_be_forced(tmp_path: Path) -> None:
    old = directory_with_alarm(tmp_path / "old", names_member=True)
    with pytest.raises(BootstrapError, match=f"restore --from {old}`"), running(old, force_new_cluster="true"):
        pass
