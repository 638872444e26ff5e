"""The leader's queue of the requests that followers have forwarded. Each follower responds to its own clients."""

from collections import deque
from typing import Final, final

import structlog

from kvstore.store.requests.own_requests import WAITING_BYTES_MAX
from kvstore.store.state.command import CommandError, decode_batch
from raft.types import NodeId

log = structlog.get_logger(__name__)

# Allowance on top of the request size limit, so that adding an idempotency tag never makes a request too large.
IDEMPOTENCY_TAG_BYTES_MAX: Final = 150


@final
class ForwardedRequests:
    def __init__(self, request_bytes_max: int) -> None:
        self._request_bytes_max = request_bytes_max + IDEMPOTENCY_TAG_BYTES_MAX
        self.queue: deque[bytes] = deque()  # encoded Requests
        self.queued_bytes = 0
        self.taken: list[bytes] = []  # those in the entry that is being made; the batcher resets this

    def add(self, sender: NodeId, batches: list[bytes]) -> None:
        """Queue a follower's requests. From the first that does not fit on, they are dropped, and time out there."""
        for encoded_batch in batches:
            try:
                batch = decode_batch(encoded_batch)
            except CommandError as error:
                log.warning("dropped a malformed forwarded batch", sender=f"{sender:x}", reason=str(error))
                continue
            for request in batch.requests:
                if request.member != sender:  # a follower forwards only its own requests
                    continue
                encoded = request.SerializeToString()
                if self.queued_bytes >= WAITING_BYTES_MAX or len(encoded) > self._request_bytes_max:
                    return
                self.queue.append(encoded)
                self.queued_bytes += len(encoded)

    def fill(self, entry: list[bytes], bytes_max: int, count_max: int) -> None:
        """Append the oldest requests to an entry until it is full. An entry's first request may exceed `bytes_max`."""
        free_bytes = bytes_max
        for request in entry:
            free_bytes -= len(request)

        while self.queue and len(entry) < count_max:
            if entry and len(self.queue[0]) > free_bytes:
                break
            request = self.queue.popleft()
            self.queued_bytes -= len(request)
            free_bytes -= len(request)
            entry.append(request)
            self.taken.append(request)

    def put_back(self) -> None:
        """Return the taken requests to the front of the queue."""
        for request in reversed(self.taken):
            self.queue.appendleft(request)
            self.queued_bytes += len(request)
        self.taken = []

    def drop_all(self) -> None:
        """Drop the requests after a loss of leadership. Only their own members may send them again."""
        self.queue.clear()
        self.queued_bytes = 0
