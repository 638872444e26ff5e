"""Metrics of the member's part in the cluster: Raft, clocks, peer connections and snapshot transfers."""

from collections.abc import Iterable

from kvstore.operations.gateway.metrics.families import Metric, counter, counters, gauge, gauges, histograms
from kvstore.store.clocks.clocks import Clocks
from kvstore.store.leadership import Leadership
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from raft.fitness.rule import Condition


def raft_metrics(replica: Replica, peers: Peers, leadership: Leadership) -> Iterable[Metric]:
    raft = replica.status()
    is_leader = replica.leader_id == replica.member_id
    yield gauge(
        "etcd_server_has_leader", "Whether or not a leader exists. 1 is existence, 0 is not.", replica.has_leader
    )
    condition = replica.node.fitness.condition
    yield gauges(
        "kvstore_member_unfit",
        "1 if this member is slow, stalled or leaderless. Its log and `kvctl peers` give the reason.",
        ("condition",),
        {(unfit.value,): unfit is condition for unfit in Condition if unfit is not Condition.FIT},
    )
    yield gauge("etcd_server_is_leader", "Whether or not this member is a leader. 1 if is, 0 otherwise.", is_leader)
    yield gauge(
        "etcd_server_is_learner",
        "Whether or not this member is a learner. 1 if is, 0 otherwise.",
        peers.is_learner,
    )
    yield gauge("kvstore_voters", "The number of voters, whether or not they are reachable.", len(peers.voters()))
    yield gauge(
        "kvstore_voters_wanted",
        "The number of voters that `kvctl member voters` has set; 0 if none is set.",
        replica.cluster.voters_wanted(),
    )
    yield counter("etcd_server_leader_changes_seen_total", "The number of leader changes seen.", leadership.changes)
    yield gauge(
        "etcd_server_proposals_committed_total", "The total number of consensus proposals committed.", raft.commit
    )
    yield gauge(
        "etcd_server_proposals_applied_total",
        "The total number of consensus proposals applied.",
        replica.store.applied_index,
    )
    yield gauge(
        "etcd_server_proposals_pending",
        "The current number of pending proposals to commit.",
        replica.waiting_requests,
    )
    yield counter(
        "etcd_server_proposals_failed_total", "The total number of failed proposals seen.", replica.failed_requests
    )
    yield counter(
        "etcd_server_read_indexes_failed_total",
        "The total number of failed read index requests.",
        replica.reads.failed,
    )
    yield counter(
        "etcd_server_slow_read_indexes_total", "The total number of slow read index rounds.", replica.reads.slow
    )
    yield counter(
        "etcd_server_heartbeat_send_failures_total",
        "The total number of leader heartbeat send failures (likely overloaded from slow disk).",
        replica.node.late_heartbeats,
    )


def clock_metrics(replica: Replica, clocks: Clocks) -> Iterable[Metric]:
    yield gauge(
        "kvstore_clock_skew_seconds",
        "Seconds by which this member's wall clock is ahead of the time confirmed by a majority of voters.",
        clocks.skews()[replica.member_id] / 1e9,
    )
    yield gauge(
        "kvstore_cluster_time_ahead_seconds",
        "Seconds by which cluster time is ahead of the time confirmed by a majority of voters; negative if behind.",
        (clocks.cluster_time() - clocks.agreed_time()) / 1e9,
    )


def peer_metrics(replica: Replica, peers: Peers) -> Iterable[Metric]:
    own_id = f"{replica.member_id:x}"
    transport = replica.transport
    traffic = peers.traffic
    labels = ("Local", "Remote")
    yield gauges(
        "etcd_network_active_peers",
        "The current number of active peer connections.",
        labels,
        {(own_id, f"{peer:x}"): 1 for peer in transport.connected()},
    )
    removed = {(own_id, f"{peer:x}"): 0 for peer in replica.cluster.removed()}
    current = {(own_id, f"{member.id:x}"): 1 for member in peers.table()}
    yield gauges(
        "etcd_network_known_peers",
        "The current number of known peers.",
        labels,
        removed | current,
    )
    yield counters(
        "etcd_network_disconnected_peers_total",
        "The total number of disconnected peers.",
        labels,
        {(own_id, f"{peer:x}"): count for peer, count in traffic.disconnects.items()},
    )
    for name, text, label, values in (
        ("sent_bytes", "bytes sent to peers", "To", traffic.sent_bytes),
        ("received_bytes", "bytes received from peers", "From", traffic.received_bytes),
        ("sent_failures", "send failures from peers", "To", transport.unsent),
    ):
        yield counters(
            f"etcd_network_peer_{name}_total",
            f"The total number of {text}.",
            (label,),
            {(f"{peer:x}",): value for peer, value in values.items()},
        )
    yield histograms(
        "etcd_network_peer_round_trip_time_seconds",
        "Round-Trip-Time histogram between peers",
        ("To",),
        {(f"{peer:x}",): measured for peer, measured in traffic.round_trips.items()},
    )


def snapshot_metrics(peers: Peers) -> Iterable[Metric]:
    snapshots = peers.traffic.snapshots
    for direction, labels in (("send", ("To",)), ("receive", ("From",))):
        name = f"etcd_network_snapshot_{direction}"
        by_peer = {}
        for (transfer_direction, peer_id), transfers in snapshots.items():
            if transfer_direction == direction:
                by_peer[(f"{peer_id:x}",)] = transfers

        yield gauges(
            f"{name}_inflights_total",
            f"Total number of inflight snapshot {direction}s",
            labels,
            {peer: transfers.under_way for peer, transfers in by_peer.items()},
        )
        yield histograms(
            f"{name}_total_duration_seconds",
            f"Total latency distributions of v3 snapshot {direction}s",
            labels,
            {peer: transfers.seconds for peer, transfers in by_peer.items()},
        )
        # Only successful transfers are timed, so the number of measurements is the number of successes.
        successes = {peer: sum(transfers.seconds.counts) for peer, transfers in by_peer.items()}
        yield counters(f"{name}_success", f"Total number of successful snapshot {direction}s", labels, successes)
        failures = {peer: transfers.failures for peer, transfers in by_peer.items()}
        yield counters(f"{name}_failures", f"Total number of snapshot {direction} failures", labels, failures)
