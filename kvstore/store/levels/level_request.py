"""Builds the request that raises the feature level, which also begins the epoch of a cluster that has none."""

import secrets

from kvstore.common import levels
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.store.replica import Replica
from kvstore.store.state.cluster.epochs import jump_target
from kvstore.store.state.mvcc.meta_rows import REVISION_EMPTY
from kvstore.store.state.mvcc.store import MvccStore


def level_request(replica: Replica, level: int) -> bytes:
    store = replica.store
    request = FeatureLevel(level=level)
    if max(level, store.feature_level) >= levels.EPOCHS:
        request.epoch = secrets.randbits(64) or 1
        request.origin = request.epoch if is_blank(store) else replica.cluster.origin
        if store.epoch.awaits_jump:
            request.revision = jump_target(store.epoch, replica.agreed_time())
    return request.SerializeToString()


def is_blank(store: MvccStore) -> bool:
    """Whether the store is that of a new cluster, and was neither restored nor written by an older release."""
    return not (store.feature_level or store.epoch.origin or store.current_revision > REVISION_EMPTY)
