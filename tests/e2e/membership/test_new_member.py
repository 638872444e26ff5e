"""A new member starts with an empty store, which its clients must not mistake for the cluster's state."""

import time
from collections.abc import Callable

import grpc
import pytest

from kvstore.client.errors import from_status
from kvstore.member.services import NOT_CAUGHT_UP
from kvstore.member.serving import NEW_MEMBER_SECONDS
from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from tests.support.cluster import Cluster
from tests.support.waiting import wait_for

STALE_READ = rpc_pb2.RangeRequest(key=b"k", serializable=True)


def test_a_new_member_serves_no_state_from_before_its_addition(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(2)
    cluster.start()
    revision = cluster.kv().Put(rpc_pb2.PutRequest(key=b"k", value=b"v"), timeout=30).header.revision
    leader = cluster.wait_leader()
    [follower] = [member for member in cluster.members if member is not leader]
    new = cluster.add_member(learner=True)
    listed = rpc_pb2_grpc.ClusterStub(follower.channel).MemberList(rpc_pb2.MemberListRequest(linearizable=True))
    assert len(listed.members) == 3, "the follower can tell the new member its id"
    leader.kill()
    new.start()
    assert wait_for(new.status, "an operator can see its progress").header.revision < revision
    with pytest.raises(grpc.RpcError, match="has not caught up"):
        cluster.kv(new).Range(STALE_READ, timeout=30)
    cluster.start()
    assert cluster.kv(new).Range(STALE_READ, timeout=30).count == 1


def test_an_initial_member_waits_for_the_cluster_before_it_opens_its_port(make_cluster: Callable[..., Cluster]) -> None:
    alone = make_cluster(3).members[0]
    began = time.monotonic()
    alone.start()
    wait_for(lambda: "listening" in alone.log(), "the port opens without a quorum")
    assert time.monotonic() - began >= NEW_MEMBER_SECONDS


def test_not_caught_up_error_tells_the_client_that_its_write_was_not_applied() -> None:
    assert not from_status(NOT_CAUGHT_UP.code, NOT_CAUGHT_UP.message, mutation=True).outcome_unknown
