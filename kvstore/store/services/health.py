"""grpc.health.v1: tells load balancers and probes whether the member is serving.

As in etcd, the only known service is the whole server, whose name is empty. Its status is SERVING whenever the member
responds at all. No token is needed.
"""

from typing import Final, final

from google.protobuf.message import DecodeError
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse

from kvstore.errors import MALFORMED, Code, KvError
from kvstore.rpc.server.base import Call, Stream
from kvstore.rpc.server.connection.request_parsing import NO_MESSAGE
from kvstore.rpc.server.interface import RpcServer
from kvstore.store.services.calls import parsed

PREFIX: Final = "/grpc.health.v1.Health/"
SERVING: Final = HealthCheckResponse(status=HealthCheckResponse.SERVING)
# HealthListResponse(statuses={"": SERVING}), encoded by hand. That class exists only in the releases of
# grpcio-health-checking that require protobuf 7.
ALL_SERVING: Final = b"\n\x06\n\x00\x12\x02\x08\x01"
UNKNOWN_SERVICE: Final = HealthCheckResponse(status=HealthCheckResponse.SERVICE_UNKNOWN)
NO_SUCH_SERVICE: Final = KvError(Code.NOT_FOUND, "unknown service")


def register(rpc: RpcServer) -> None:
    rpc.add_calls(f"{PREFIX}Check", _check)
    rpc.add_calls(f"{PREFIX}List", _list)
    rpc.add_stream(f"{PREFIX}Watch", _Watch)


def _check(calls: list[Call]) -> None:
    for call, request in parsed(calls, HealthCheckRequest.FromString):
        if request.service:
            call.fail(NO_SUCH_SERVICE)
        else:
            call.reply(SERVING.SerializeToString())


def _list(calls: list[Call]) -> None:
    for call in calls:
        call.reply(ALL_SERVING)


@final
class _Watch:
    """Sends the status once. The status never changes, since a member that stops serving closes the stream."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._is_answered = False

    def received(self, messages: list[bytes]) -> None:
        if self._is_answered:
            return
        self._is_answered = True
        try:
            request = HealthCheckRequest.FromString(messages[0])
        except DecodeError:
            self._stream.close(MALFORMED)
            return
        response = UNKNOWN_SERVICE if request.service else SERVING
        self._stream.send([response.SerializeToString()])

    def drained(self) -> None:
        pass

    def half_closed(self) -> None:
        """Keep the stream open, since the client is still reading, unless it has sent no request."""
        if not self._is_answered:
            self._stream.close(NO_MESSAGE)

    def closed(self) -> None:
        pass
