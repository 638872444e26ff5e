"""Connects a member's components to its HTTP pages. The gateway takes time to load, so this module is imported late."""

from collections.abc import Iterable
from functools import partial

from kvstore.member.server import KvServer
from kvstore.operations.gateway.app import Handovers, Pages
from kvstore.operations.gateway.health import Health
from kvstore.operations.gateway.metrics import Metrics, Scrape
from kvstore.operations.gateway.metrics.certificates import certificate_metrics
from kvstore.operations.gateway.metrics.cluster import clock_metrics, peer_metrics, raft_metrics, snapshot_metrics
from kvstore.operations.gateway.metrics.families import Metric
from kvstore.operations.gateway.metrics.member import identity_metrics
from kvstore.operations.gateway.metrics.quotas import space_metrics, user_quota_metrics
from kvstore.operations.gateway.metrics.shipping import shipping_metrics
from kvstore.operations.gateway.metrics.store import (
    change_metrics,
    history_metrics,
    idempotency_metrics,
    lease_metrics,
    size_metrics,
    state_metrics,
    watch_metrics,
)
from kvstore.operations.gateway.metrics.tasks import queue_metrics_in_parts
from kvstore.operations.gateway.metrics.waiting import waiting_metrics
from kvstore.operations.gateway.variables import variables
from kvstore.queues.services.topics.lag import LagMeter
from kvstore.rpc.server.counts import Counts
from kvstore.rpc.server.local import LocalMethods
from kvstore.settings.config import ServerConfig


def make_handovers(config: ServerConfig, server: KvServer, local: LocalMethods) -> Handovers:
    return Handovers(config, make_pages(server, local.counts), server.auth, local)


def make_pages(server: KvServer, counts: Counts) -> Pages:
    """`counts` holds the counters of the RPC server that serves clients."""
    replica = server.replica
    health = Health(replica, server.auth, server.peers, server.alarms, server.floor)
    metrics = Metrics(server.store, partial(_metrics_of, server), health, counts)
    lag = LagMeter(replica, server.tasks)
    return Pages(server.store, server.versions, health, metrics, lag, partial(variables, replica, server.leases))


def _metrics_of(server: KvServer, scrape: Scrape) -> Iterable[Metric]:
    replica = server.replica
    yield from raft_metrics(replica, server.peers, server.leadership)
    yield from size_metrics(replica)
    yield from history_metrics(replica, server.history)
    yield from state_metrics(replica, server.alarms, server.quota, server.defragmenter, scrape.keys)
    yield from change_metrics(replica)
    yield from lease_metrics(server.leases)
    yield from queue_metrics_in_parts(server.tasks.ledger, replica.log_time(), scrape.subscriptions)
    yield from space_metrics(replica, server.tasks, server.quota, server.reserve)
    yield from user_quota_metrics(server.user_quotas)
    yield from waiting_metrics(server.waiting_room, scrape.with_names)
    yield from idempotency_metrics(replica)
    yield from clock_metrics(replica, server.clocks)
    yield from watch_metrics(replica)
    yield from identity_metrics(replica, server.versions)
    yield from peer_metrics(replica, server.peers)
    yield from snapshot_metrics(server.peers)
    yield from shipping_metrics(server.shipper)
    yield from certificate_metrics(replica.config)
