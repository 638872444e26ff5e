"""Watches: delivering the events of the store to clients. hub.py describes how."""

from kvstore.store.state.mvcc.watch.hub import WatchHub
from kvstore.store.state.mvcc.watch.limits import WatchLimits
from kvstore.store.state.mvcc.watch.stream import EMPTY_RANGE, WatchStream

__all__ = ["EMPTY_RANGE", "WatchHub", "WatchLimits", "WatchStream"]
