"""Measures the traffic between this member and its peers for /metrics: bytes, snapshots and round trips.

A round trip is a leader's heartbeat and its response, so only the leader measures round trips.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, final

from kvstore.common.histogram import Histogram
from raft.messages import Heartbeat, HeartbeatResponse, Message


@final
class Transfers:
    """Snapshots sent to one peer, or received from it."""

    def __init__(self) -> None:
        self.under_way = 0
        self.failures = 0
        self.seconds = Histogram(first=0.1, buckets=10)  # the durations of successful transfers


@final
class PeerTraffic:
    def __init__(self, transport: Any) -> None:
        """Subscribe to the transport. If it does not call these hooks, all numbers stay zero."""
        self.sent_bytes: Counter[int] = Counter()  # by peer
        self.received_bytes: Counter[int] = Counter()
        self.disconnects: Counter[int] = Counter()
        self.round_trips: defaultdict[int, Histogram] = defaultdict(lambda: Histogram(first=0.0001, buckets=16))
        self.snapshots: defaultdict[tuple[str, int], Transfers] = defaultdict(Transfers)  # by direction and peer
        # By peer: term, round and send time of the heartbeat being timed
        self._timed_heartbeats: dict[int, tuple[int, int, float]] = {}
        transport.on_sent = self._sent
        transport.on_received = self._received
        transport.on_snapshot = self.transfer

    def _sent(self, peer: int, messages: list[Message], size: int) -> None:
        self.sent_bytes[peer] += size
        last = messages[-1]
        if isinstance(last, Heartbeat) and not last.quiet:  # a quiet heartbeat gets no response
            self._timed_heartbeats.setdefault(peer, (last.term, last.read_round, Histogram.now()))

    def _received(self, peer: int, messages: list[Message], size: int) -> None:
        self.received_bytes[peer] += size
        heartbeat = self._timed_heartbeats.get(peer)
        if heartbeat is None:
            return
        term, read_round, sent_at = heartbeat
        timed_round = (term, read_round)
        for message in messages:
            if not isinstance(message, HeartbeatResponse):
                continue
            response_round = (message.term, message.read_round)
            if response_round < timed_round:
                continue  # the response to an earlier heartbeat was still in flight
            del self._timed_heartbeats[peer]
            if response_round == timed_round:  # otherwise the timed heartbeat was lost
                self.round_trips[peer].observe(Histogram.now() - sent_at)
            return

    @contextmanager
    def transfer(self, direction: str, peer: int) -> Iterator[None]:
        """Record a snapshot transfer. `direction` is "send" or "receive"."""
        end = self.begin(direction, peer)
        try:
            yield
        except BaseException:  # including cancellation
            end(False)
            raise
        end(True)

    def begin(self, direction: str, peer: int) -> Callable[[bool], None]:
        """Start recording a snapshot transfer. Returns a callback to call with True on success or False on failure."""
        transfers = self.snapshots[direction, peer]
        began = Histogram.now()
        transfers.under_way += 1

        def end(arrived: bool) -> None:
            transfers.under_way -= 1
            if arrived:
                transfers.seconds.observe(Histogram.now() - began)
            else:
                transfers.failures += 1

        return end
