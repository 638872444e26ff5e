"""Validates the responses on one connection, and passes their parts to the streams of the calls.

A gRPC response consists of headers, data, and trailers with the status. An error may come as trailers alone. Events
for an unknown stream are normal: its call has been cancelled or has timed out.

To acknowledge received bytes is to return them to the flow-control window, so that the server may send more.
"""

from typing import final

from kvstore.errors import Code, KvError
from kvstore.rpc.client import nghttp2
from kvstore.rpc.client.nghttp2 import (
    DataReceived,
    ErrorCode,
    Headers,
    ResponseReceived,
    TrailersReceived,
)
from kvstore.rpc.client.probe import Probe
from kvstore.rpc.client.sending import ClientSending
from kvstore.rpc.client.status import (
    NO_TRAILERS,
    Status,
    status_of_bad_headers,
    status_of_trailers,
)
from kvstore.rpc.client.stream import OK, Stream
from kvstore.rpc.wire.framing import ENCODINGS, IDENTITY
from kvstore.rpc.wire.metadata import size_of


@final
class ResponseReader:
    def __init__(self, session: ClientSending[Stream], probe: Probe, metadata_bytes_max: int) -> None:
        self._session = session
        self._probe = probe  # pings a server that seems unresponsive
        self._metadata_bytes_max = metadata_bytes_max
        # The last valid response headers and trailers. Most responses repeat them, so their validation can be skipped.
        self._known_headers: Headers = ()
        self._known_trailers: Headers = ()
        self._known_status: Status = NO_TRAILERS  # the status in `_known_trailers`

    def on_response(self, event: ResponseReceived) -> None:
        stream = self._session.streams.get(event.stream_id)
        if stream is None:
            return
        headers = event.headers
        if event.end_stream:
            # A trailers-only response. Without a gRPC status, as from a proxy, the HTTP status decides.
            status = status_of_trailers(headers) or status_of_bad_headers(headers) or NO_TRAILERS
            self._finish(stream, status, headers)
        elif headers == self._known_headers:
            stream.on_headers(headers, IDENTITY)  # only headers without compression are remembered
        else:
            self._accept_or_refuse_headers(stream, headers)

    def _accept_or_refuse_headers(self, stream: Stream, headers: Headers) -> None:
        failure = status_of_bad_headers(headers)
        size = size_of(headers)
        encoding = ENCODINGS.get(dict(headers).get(b"grpc-encoding", b"identity"))
        if failure is not None:
            stream.reset_and_end(*failure)
        elif size > self._metadata_bytes_max:
            stream.reset_and_end(*self._metadata_too_large(size))
        elif encoding is None:
            stream.reset_and_end(Code.INTERNAL, "the server used an unsupported compression")
        else:
            if encoding == IDENTITY:
                self._known_headers = headers
            stream.on_headers(headers, encoding)

    def _metadata_too_large(self, size: int) -> Status:
        text = f"received metadata size exceeds limit ({size} vs. {self._metadata_bytes_max})"
        return Code.RESOURCE_EXHAUSTED, text

    def on_data(self, event: DataReceived) -> None:
        """Pass data to its stream. Data that no stream takes must still be acknowledged."""
        session = self._session
        data = event.data
        size = len(data)
        session.unacknowledged_bytes += size  # every acknowledgement subtracts its bytes again
        self._probe.pings_without_data = 0  # a server that sends data tolerates pings again

        stream = session.streams.get(event.stream_id)
        if stream is None:
            session.acknowledge(size, event.stream_id)
            return
        try:
            consumed_bytes = stream.on_data(data)  # the stream acknowledges the rest when its caller reads it
        except KvError as error:
            session.acknowledge(size, event.stream_id)
            stream.fail(error)
            return

        if consumed_bytes:
            # This is `session.acknowledge` without its flush, since most responses cause no WINDOW_UPDATE to write.
            session.unacknowledged_bytes -= consumed_bytes
            nghttp2.acknowledge(session.connection, event.stream_id, consumed_bytes)

        # A response that ends with data lacks its trailers. `_finish` requires a stream that is still listed.
        if event.end_stream and event.stream_id in session.streams:
            self._finish(stream, NO_TRAILERS, headers=())

    def on_trailers(self, event: TrailersReceived) -> None:
        stream = self._session.streams.get(event.stream_id)
        if stream is None:
            return
        headers = event.headers
        if headers == self._known_trailers:
            self._finish(stream, self._known_status, headers)
            return

        status = status_of_trailers(headers) or NO_TRAILERS
        size = size_of(headers)
        if size > self._metadata_bytes_max:
            self._finish(stream, self._metadata_too_large(size), headers=())
            return
        self._known_trailers = headers
        self._known_status = status
        self._finish(stream, status, headers)

    def _finish(self, stream: Stream, status: Status, headers: Headers) -> None:
        """Finish a call that the server has completed, and stop sending on it."""
        session = self._session
        is_still_sending = not stream.is_half_closed or session.connection.queued_body_size(stream.stream_id) > 0
        if is_still_sending:
            session.reset(stream.stream_id, ErrorCode.NO_ERROR)  # also removes it from `session.streams`
        else:
            del session.streams[stream.stream_id]
            session.forget(stream.stream_id)

        deframer = stream.deframer  # splits data into messages; None if the stream has not needed it
        has_truncated_message = deframer is not None and not deframer.is_between_messages
        if has_truncated_message:
            code, _ = status
            if code is OK:  # the server's own error would say more
                status = (Code.INTERNAL, "the server ended the call within a message")
        stream.on_trailers(status, headers)
