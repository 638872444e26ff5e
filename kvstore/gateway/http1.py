"""Builds the applications that serve HTTP/1.1 on the client port and on --listen-metrics-urls.

This module loads starlette, uvicorn and prometheus_client, which take 7 MB of memory, so ports.py imports it lazily.
"""

from typing import TYPE_CHECKING, final

from kvstore.gateway.access import Access
from kvstore.gateway.app import Pages, make_app
from kvstore.gateway.json.rpc import Gateway
from kvstore.rpc.options import REQUEST_OVERHEAD_BYTES
from kvstore.rpc.server.http1 import Http1Handover

if TYPE_CHECKING:
    from kvstore.rpc.server.local import LocalMethods
    from kvstore.server.server import KvServer
    from kvstore.settings.config import ServerConfig


@final
class Handovers:
    def __init__(self, config: "ServerConfig", server: "KvServer", local: "LocalMethods") -> None:
        """Call this on the event loop. local: the RPC methods, for the JSON gateway."""
        pages = Pages(server, local.counts)
        bytes_max = config.max_request_bytes + REQUEST_OVERHEAD_BYTES
        self.clients = Http1Handover(
            Access(
                make_app(pages, with_ui=config.enable_ui and config.enable_grpc_gateway),  # the web UI needs /v3/
                Gateway(local, bytes_max) if config.enable_grpc_gateway else None,
                hosts=config.host_whitelist,
                origins=config.cors,
            ),
            uploads=local.counts.uploads,
        )
        self.metrics = Http1Handover(make_app(pages, metrics_only=True))
