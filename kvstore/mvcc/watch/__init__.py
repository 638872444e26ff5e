"""Watches: delivering the events of the store to clients. hub.py describes how."""

from kvstore.mvcc.watch.hub import WatchHub
from kvstore.mvcc.watch.limits import WatchLimits
from kvstore.mvcc.watch.stream import EMPTY_RANGE, WatchStream

__all__ = ["EMPTY_RANGE", "WatchHub", "WatchLimits", "WatchStream"]
