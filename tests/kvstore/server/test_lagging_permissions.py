"""A member that has not applied AuthEnable yet must not act for a caller without credentials."""

from pathlib import Path

from kvstore import errors
from kvstore.pb import peer_pb2, peer_pb2_grpc, rpc_pb2_grpc
from kvstore.pb import rpc_pb2 as pb
from tests.kvstore.server.live import Live, drop_entries, refused
from tests.support.ports import free_ports


async def test_calls_authorized_outside_the_log_wait_for_the_newest_permissions(tmp_path: Path) -> None:
    async with Live(tmp_path, 3, heartbeat_interval=100, election_timeout=1000) as live:
        leader, lagging = await live.leader(), await live.follower()
        lease = (await lagging.stub_lease.LeaseGrant(pb.LeaseGrantRequest(TTL=600))).ID
        await lagging.kv.Put(pb.PutRequest(key=b"secret", lease=lease))
        heal = drop_entries(leader, lagging.id)
        auth = rpc_pb2_grpc.AuthStub(leader._channel)
        await auth.UserAdd(pb.AuthUserAddRequest(name="root", password="x"))
        await auth.UserGrantRole(pb.AuthUserGrantRoleRequest(user="root", role="root"))
        await auth.AuthEnable(pb.AuthEnableRequest())
        url = f"http://127.0.0.1:{free_ports(1)[0]}"
        calls = [
            lagging.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[url], isLearner=True)),
            lagging.cluster.MemberRemove(pb.MemberRemoveRequest(ID=leader.id)),
            lagging.maintenance.Alarm(pb.AlarmRequest(action="ACTIVATE", memberID=leader.id, alarm="NOSPACE")),
            lagging.maintenance.Downgrade(pb.DowngradeRequest(action="ENABLE", version="3.6")),
            lagging.stub_lease.LeaseTimeToLive(pb.LeaseTimeToLiveRequest(ID=lease, keys=True)),
            peer_pb2_grpc.PeersStub(lagging._channel).Invite(peer_pb2.InviteRequest()),
            peer_pb2_grpc.PeersStub(lagging._channel).Repair(peer_pb2.RepairRequest(member=leader.id)),
        ]
        await lagging.cluster.MemberList(pb.MemberListRequest())  # once this call returns, the calls above have arrived
        assert not lagging.server.auth.is_on
        heal()
        assert [await refused(call) for call in calls] == [errors.USER_EMPTY] * len(calls)
        assert len(leader.server.cluster.members()) == 3
