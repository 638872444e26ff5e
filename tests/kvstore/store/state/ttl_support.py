"""Requests for the tests of keys with a TTL."""

from kvstore.client import txn
from kvstore.common import levels
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.pb.keys_pb2 import KeysOp
from tests.kvstore.store.state.ttl_model import MILLISECOND

SECOND = 1000 * MILLISECOND
SETUP = [FeatureLevel(level=levels.NEWEST), pb.LeaseGrantRequest(ID=1, TTL=60)]


def op(request) -> KeysOp:
    return txn.txn(then=[request, txn.ttl("any")]).success[0]
