"""Tests which followers the leader offers as the sources of a snapshot."""

from unittest.mock import MagicMock, Mock

from kvstore.pb.rpc_pb2 import AlarmRequest, AlarmType
from kvstore.server.data.catching_up import CatchUp
from raft.core.progress import ProgressState
from tests.kvstore.state.task_support import Cluster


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
