"""A member that has not applied an acknowledged change of permissions must not decide by the old ones."""

import asyncio
from pathlib import Path

import grpc
import pytest
from google.protobuf.message import Message

from kvstore import errors
from kvstore.auth import methods as rules
from kvstore.auth.settings import AuthSettings
from kvstore.pb import history_pb2, peer_pb2, peer_pb2_grpc, rpc_pb2_grpc
from kvstore.pb import rpc_pb2 as pb
from tests.kvstore.store.live import Live, drop_entries, refused
from tests.support.ports import free_ports


@pytest.mark.slow
async def test_calls_authorized_outside_the_log_wait_for_the_newest_permissions(tmp_path: Path) -> None:
    async with Live(tmp_path, 3, heartbeat_interval=100, election_timeout=1000) as live:
        leader = await live.leader()
        lagging = await live.follower()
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
        assert len(leader.server.replica.cluster.members()) == 3


@pytest.mark.slow
async def test_lagging_member_authorizes_every_call_by_the_acknowledged_permissions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.store.access.guard.AUTHORIZE_SECONDS", 60.0)
    async with Live(
        tmp_path, 3, heartbeat_interval=100, election_timeout=1000, auth=AuthSettings(bcrypt_cost=4)
    ) as live:
        leader = await live.leader()
        lagging = await live.follower()
        auth = rpc_pb2_grpc.AuthStub(leader._channel)
        for name in ("root", "gone", "promoted"):
            await auth.UserAdd(pb.AuthUserAddRequest(name=name, password="x"))
        for name in ("root", "gone"):
            await auth.UserGrantRole(pb.AuthUserGrantRoleRequest(user=name, role="root"))
        lease = (await leader.stub_lease.LeaseGrant(pb.LeaseGrantRequest(TTL=600))).ID
        await auth.AuthEnable(pb.AuthEnableRequest())
        root, gone, promoted = [
            [("token", (await auth.Authenticate(pb.AuthenticateRequest(name=name, password="x"))).token)]
            for name in ("root", "gone", "promoted")
        ]
        await lagging.server.replica.linearizable()
        create = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k"))
        watch = rpc_pb2_grpc.WatchStub(lagging._channel).Watch(metadata=promoted)
        await watch.write(create)
        assert (await watch.read()).canceled

        heal = drop_entries(leader, lagging.id)
        await auth.UserDelete(pb.AuthUserDeleteRequest(name="gone"), metadata=root)
        await auth.UserGrantRole(pb.AuthUserGrantRoleRequest(user="promoted", role="root"), metadata=root)

        async def outcome(method: str, request: Message | None, token: object = gone) -> str:
            call = lagging._channel.unary_stream(method)(
                request.SerializeToString() if request else b"", metadata=token
            )
            try:
                await call.read()
            except grpc.aio.AioRpcError as error:
                return error.code().name
            return "OK"

        requests = {
            "/etcdserverpb.Lease/LeaseKeepAlive": pb.LeaseKeepAliveRequest(ID=lease),
            "/etcdserverpb.Lease/LeaseTimeToLive": pb.LeaseTimeToLiveRequest(ID=lease),
            "/etcdserverpb.Maintenance/MoveLeader": pb.MoveLeaderRequest(targetID=leader.id),
            "/kvstore.v1.History/Digest": history_pb2.HistoryDigestRequest(from_revision=1, to_revision=1),
        }
        # Calls with the rule `keys` are authorized in apply or by the state that they read, which other tests show.
        methods = [one for one, rule in rules.METHODS.items() if rule in (rules.any_user, rules.root, rules.backup)]
        methods += ["/etcdserverpb.Maintenance/Alarm", "/kvstore.v1.History/Budget", *requests]
        denied = {one: asyncio.ensure_future(outcome(one, requests.get(one))) for one in set(methods)}
        granted = asyncio.gather(
            outcome("/etcdserverpb.Auth/UserList", None, promoted),
            outcome("/etcdserverpb.KV/Compact", pb.CompactionRequest(revision=1), promoted),
        )
        await watch.write(create)
        await asyncio.sleep(0)  # send the calls
        await lagging.kv.Range(pb.RangeRequest(key=b"k", serializable=True), metadata=root)  # all calls have arrived
        assert "gone" in lagging.server.auth.table.users
        heal()
        assert [one for one, call in denied.items() if await call == "OK"] == []
        assert await granted == ["OK", "OK"]
        assert not (await watch.read()).canceled
        watch.cancel()
