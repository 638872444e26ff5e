"""Count the uploads of one HTTP/2 connection, which are its partly received requests, against a memory budget.

Without this, clients could exhaust the member's memory by sending all but the last byte of many large requests.
"""

from functools import partial
from typing import final

from kvstore.common.memory_budget import Backlog, ResponseBudget
from kvstore.errors import UPLOAD_DROPPED
from kvstore.rpc.server.connection.routing import ServerStream


@final
class Uploads:
    """The memory that each stream holds. A stream fails with UPLOAD_DROPPED if the budget reclaims its memory."""

    def __init__(self, budget: ResponseBudget, streams: dict[int, ServerStream]) -> None:
        """`streams` is the connection's own table of open streams."""
        self.by_stream: dict[int, Backlog] = {}  # each stream's share of the budget, by stream ID
        self._budget = budget
        self._streams = streams
        self._is_closed = False

    def set_bytes(self, stream_id: int, size: int) -> None:
        """Set how many bytes of a stream's incomplete request count against the upload memory budget.

        A size of 0 releases them. To make room, the budget may fail other streams.
        """
        upload = self.by_stream.get(stream_id)
        if size and not self._is_closed:
            if upload is None:
                upload = Backlog(self._budget, partial(self._drop_upload, stream_id))
                self.by_stream[stream_id] = upload
            upload.hold(size)
        elif upload is not None:
            del self.by_stream[stream_id]
            upload.close()

    def _drop_upload(self, stream_id: int) -> None:
        del self.by_stream[stream_id]
        self._streams[stream_id].stop(UPLOAD_DROPPED)

    def close(self) -> None:
        """Release all uploads, because the connection has closed."""
        self._is_closed = True
        for stream_id in list(self.by_stream):
            self.set_bytes(stream_id, size=0)
