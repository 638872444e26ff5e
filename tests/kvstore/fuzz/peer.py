"""Fuzzes the peer port with raw HTTP/2 and corrupt messages, from unknown senders and from a faulty member.

Members trust each other, so a well-formed forged entry from a real member is not a finding. The fuzzer tries everything
else: a missing or partial identity, another cluster's identity, and, with a valid identity, unparsable bytes and
messages from an old term.
"""

from typing import Any

import grpc
from google.protobuf.message import DecodeError
from hypothesis import strategies as st

from kvstore.pb import peer_pb2 as pb_leader
from kvstore.pb import peer_pb2_grpc
from kvstore.pb.rpc_pb2 import LeaseTimeToLiveRequest
from raft.pb import peer_pb2 as pb_raft
from raft.transport.identity import METADATA_KEYS, PeerIdentity, metadata_of
from tests.kvstore.fuzz.frames import connection, exchange
from tests.kvstore.fuzz.strategies import damaged
from tests.kvstore.fuzz.target import Target
from tests.support.cluster import Member

REQUESTS = {
    "/raft.v1.Peer/Stream": pb_raft.MessageBatch,
    "/raft.v1.Peer/Snapshot": pb_raft.SnapshotChunk,
    "/kvstore.v1.Leader/KeepAliveLeases": pb_leader.KeepAliveLeasesRequest,
    "/kvstore.v1.Leader/TimeToLive": LeaseTimeToLiveRequest,
    "/kvstore.v1.Leader/Members": pb_leader.MembersRequest,
}
STREAMS = ("/raft.v1.Peer/Stream", "/raft.v1.Peer/Snapshot")
WAIT_SECONDS = 15.0


class PeerPort:
    def __init__(self, target: Target, member: Member | None = None) -> None:
        """Fuzz `member`, or the target's default member if none is given."""
        self._target = target
        self._member = member or target.member
        self._channel = grpc.insecure_channel(
            f"127.0.0.1:{self._member.peer_port}", options=[("grpc.use_local_subchannel_pool", 1)]
        )

    def inputs(self) -> st.SearchStrategy[object]:
        identity = st.lists(
            st.tuples(
                st.sampled_from(METADATA_KEYS), st.sampled_from(["", "0", "1", "x", "-1", str(1 << 64), "f" * 16])
            ),
            max_size=len(METADATA_KEYS) + 1,
        )
        identity = st.one_of(st.just(self.identity()), identity)
        calls = st.sampled_from(sorted(REQUESTS)).flatmap(
            lambda path: st.tuples(
                st.just(path), st.lists(damaged(REQUESTS[path].DESCRIPTOR), min_size=1, max_size=3), identity
            )
        )
        bodies = st.sampled_from(sorted(REQUESTS)).flatmap(lambda path: damaged(REQUESTS[path].DESCRIPTOR))
        return st.one_of(calls, connection(sorted(REQUESTS), bodies))

    def identity(self) -> list[tuple[str, str]]:
        """Return the metadata with which another member identifies itself to the fuzzed member."""
        member = self._member
        other = next(one for one in self._target.cluster.members if one is not member)
        status = member.status()
        assert status is not None
        cluster_id = status.header.cluster_id
        to = status.header.member_id
        joining = metadata_of(PeerIdentity(cluster_id, 0, 0), to)
        stub = peer_pb2_grpc.LeaderStub(self._channel)
        view = stub.Members(pb_leader.MembersRequest(), metadata=joining, timeout=WAIT_SECONDS)
        row = next(row for row in view.members if other.member_id == row.member.ID)
        return metadata_of(PeerIdentity(cluster_id, row.member.ID, row.instance), to)

    def send(self, value: object) -> None:
        if isinstance(value, bytes):
            exchange(self._member.peer_port, value)
            return
        assert isinstance(value, tuple)
        path, messages, identity = value
        messages = [_old(path, data) for data in messages]
        kind = "stream_stream" if path in STREAMS else "unary_unary"
        call = getattr(self._channel, kind)(path, request_serializer=None, response_deserializer=None)
        try:
            answer = call(iter(messages) if path in STREAMS else messages[0], timeout=WAIT_SECONDS, metadata=identity)
            if path in STREAMS:
                for _ in answer:
                    pass
        except grpc.RpcError as error:
            _check(path, error)

    def close(self) -> None:
        self._channel.close()


def _check(path: str, error: Any) -> None:
    code = error.code()
    text = error.details() or ""
    assert code != grpc.StatusCode.DEADLINE_EXCEEDED, f"{path} hangs"
    assert code != grpc.StatusCode.UNKNOWN, f"{path}: {text}"
    assert "internal error" not in text, f"{path}: {text}"


def _old(path: str, data: bytes) -> bytes:
    """Lower the terms in a parsable message to at most 1, so that it counts as stale. Leave other bytes unchanged."""
    message: Any = REQUESTS[path]()
    try:
        message.ParseFromString(data)
    except DecodeError:
        return data
    for one in message.messages if path == STREAMS[0] else [message.header] if path == STREAMS[1] else []:
        one.term = min(one.term, 1)
    return data if not message.ByteSize() else bytes(message.SerializeToString())
