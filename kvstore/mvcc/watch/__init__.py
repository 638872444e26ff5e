"""Watches: delivering the events of the store to clients. hub.py describes how."""

from kvstore.mvcc.watch.hub import EMPTY_RANGE, WatchHub, WatchStream
from kvstore.mvcc.watch.limits import WatchLimits

__all__ = ["EMPTY_RANGE", "WatchHub", "WatchLimits", "WatchStream"]
