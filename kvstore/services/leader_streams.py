"""Closes streams while this member has no leader, so that their clients move to another member.

A client requests this with the metadata `hasleader` (etcd's WithRequireLeader; its Go client sets it for all watches
and keep-alives). An open stream is closed after three election timeouts without a leader. A new one is refused at once.
"""

from typing import Final, final

from kvstore.errors import NO_LEADER
from kvstore.rpc.server.base import Stream
from kvstore.server.server import KvServer

ELECTION_TIMEOUTS: Final = 3


@final
class LeaderStreams:
    def __init__(self, server: KvServer) -> None:
        self._server = server
        self._streams: dict[int, Stream] = {}  # by id(), since streams need not be hashable
        self._leaderless_since: float | None = None
        self.seconds_max = ELECTION_TIMEOUTS * server.config.election_timeout / 1000

    def opened(self, stream: Stream) -> None:
        if stream.metadata.get("hasleader") != "true":
            return
        self._streams[id(stream)] = stream
        if not self._server.has_leader:
            stream.close(NO_LEADER)

    def closed(self, stream: Stream) -> None:
        self._streams.pop(id(stream), None)

    def tick(self, now: float) -> None:
        """Close the streams after `seconds_max` without a leader. Call this several times within that period."""
        if self._server.has_leader:
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = now
        elif now - self._leaderless_since >= self.seconds_max:
            for stream in list(self._streams.values()):
                stream.close(NO_LEADER)
