"""/metrics: the member's state at the moment of the scrape, under etcd's names.

This package adds no work to the request path. Events are counted elsewhere: once per batch of changes (`Totals` in
kvstore/store/state/mvcc/store.py), by the RPC servers (kvstore/rpc/server/counts.py), or in code that rarely runs.

Some totals are gauges (proposals_committed_total, keys_total), as in etcd, because dashboards rely on that.
"""

from kvstore.operations.gateway.metrics.collector import CONTENT_TYPE, Metrics, Scrape

__all__ = ["CONTENT_TYPE", "Metrics", "Scrape"]
