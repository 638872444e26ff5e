"""Tests which followers the leader offers as the sources of a snapshot, and how much log it keeps meanwhile."""

from unittest.mock import MagicMock, Mock

from kvstore.common import descriptors
from kvstore.pb.rpc_pb2 import AlarmRequest, AlarmType
from kvstore.store.data.snapshots.catching_up import CatchUp
from raft.core.progress import ProgressState
from tests.kvstore.queues.state.task_support import Cluster


async def test_a_corrupt_follower_is_not_copied(tmp_path):
    state = Cluster(tmp_path).state
    try:
        for member, alarm in [(2, AlarmType.CORRUPT), (3, AlarmType.NOSPACE)]:
            await state.apply(AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=member, alarm=alarm))
        replica = Mock(store=state.store)
        replica.node.status().progress = {member: Mock(state=ProgressState.REPLICATE) for member in (2, 3)}
        peers = Mock(links=lambda: [Mock(member=member, is_connected=True) for member in (2, 3, 4)])
        assert CatchUp(replica, MagicMock(), peers)._sources(4) == [3]
    finally:
        state.close()


def test_a_new_leader_offers_followers_that_have_not_responded_yet(monkeypatch):
    monkeypatch.setattr("kvstore.store.data.snapshots.catching_up.corrupt_members", lambda store: set())
    states = {2: ProgressState.PROBE, 3: ProgressState.REPLICATE, 4: ProgressState.SNAPSHOT, 5: ProgressState.SNAPSHOT}
    replica = Mock()
    replica.node.status().progress = {member: Mock(state=state) for member, state in states.items()}
    peers = Mock(links=lambda: [Mock(member=member, is_connected=True) for member in states])
    assert CatchUp(replica, MagicMock(), peers)._sources(4) == [2, 3]


def test_the_kept_log_leaves_most_file_descriptors_free(monkeypatch):
    monkeypatch.setattr("kvstore.store.data.snapshots.catching_up.free_disk_bytes", lambda path: 1 << 50)
    replica = Mock(config=Mock(log_segment_bytes=8 << 20))
    CatchUp(replica, MagicMock(), Mock())
    [room] = replica.node.limit_pinned_log.call_args.args
    for limit in (1024, 65_536):
        monkeypatch.setattr(descriptors, "limit", Mock(return_value=limit))
        assert limit // 8 <= room() // replica.config.log_segment_bytes < limit // 4
