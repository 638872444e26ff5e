"""Opens a member's optional diagnostics: the admin socket, request tracing and the Raft trace.

Each function returns None if its feature is off. The imports are lazy, so that an unused feature does not slow startup.
"""

import time
from typing import TYPE_CHECKING

import structlog

from kvstore.member.server import KvServer
from kvstore.operations.loop_lag import LoopLag
from kvstore.rpc.server.interface import RpcServer
from kvstore.settings.config import ServerConfig
from raft.core.ports import Tracer
from raft.errors import Stopped

if TYPE_CHECKING:
    from kvstore.member.tracing import Tracing
    from kvstore.operations.admin_socket import AdminSocket

log = structlog.get_logger("kvstore")


async def open_admin(config: ServerConfig, server: KvServer, lag: LoopLag | None) -> AdminSocket | None:
    if config.admin_socket is None or lag is None:
        return None
    from kvstore.operations.admin_socket import AdminSocket

    admin = AdminSocket(config.admin_socket, server.replica, lag)
    await admin.start()
    return admin


def open_tracing(config: ServerConfig, server: KvServer, rpc: RpcServer) -> Tracing | None:
    if config.tracing is None:
        return None
    try:
        from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter

        from kvstore.member.tracing import Tracing
    except ModuleNotFoundError as error:
        log.warning(
            "tracing is disabled because a package is missing",
            package=error.name,
            what_to_do="install kvstore-raft[tracing]",
        )
        return None

    def last_index() -> int:
        try:
            return server.node.last_index
        except Stopped:  # the node has stopped, or has not started yet
            return 0

    exporter = OTLPSpanExporter(config.tracing.address, insecure=True)
    tracing = Tracing(config.tracing, exporter, last_index, lambda: server.store.applied_index)
    rpc.watched = tracing.watched  # the hook through which the RPC server reports calls for tracing
    return tracing


def open_raft_tracer(config: ServerConfig) -> Tracer | None:
    """Return the tracer for --raft-trace. Its file is line-buffered, so that a crash of the process loses no line."""
    if config.raft_trace is None:
        return None
    from raft.trace import JsonlTracer

    return JsonlTracer(config.raft_trace.open("a", buffering=1).write, time.monotonic_ns)
