"""Register generated servicers with any server that has the interface of grpc.aio.

    registry = WrappingRegistry(server, services, make_gate, local)
    rpc_pb2_grpc.add_ClusterServicer_to_server(servicer, registry)

Each method is wrapped in a GeneratedMethod, which adds admission checks, counting and error handling. A servicer
identifies its caller with `ContextCaller(context)`. Calls to a path that nobody has registered go to UnknownMethods.
"""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NoReturn, final

import grpc

from kvstore.errors import Code, KvError
from kvstore.rpc.server.contexts import ContextCaller, abort
from kvstore.rpc.server.gate import Gate
from kvstore.rpc.server.generated_method import GeneratedMethod, MethodHandler
from kvstore.rpc.server.local import LocalMethods

__all__ = ["ContextCaller", "GenericHandler", "UnknownMethods", "WrappingRegistry", "one_stream"]

if TYPE_CHECKING:
    GenericHandler = grpc.GenericRpcHandler[Any, Any]
else:
    GenericHandler = grpc.GenericRpcHandler  # the class is generic only in the type stubs


@final
class WrappingRegistry:
    """Stands in for the server in a generated `add_*Servicer_to_server` function and wraps its handlers."""

    def __init__(self, server: Any, services: set[str], make_gate: Callable[[str], Gate], local: LocalMethods) -> None:
        """Each method is added to `server` and to `local`, and the name of its service is added to `services`."""
        self._server = server
        self._services = services
        self._local = local
        self._make_gate = make_gate

    def add_generic_rpc_handlers(self, handlers: Any) -> None:
        """Do nothing. Generated code registers the same handlers by name with `add_registered_method_handlers`."""

    def add_registered_method_handlers(self, service: str, handlers: Mapping[str, Any]) -> None:
        methods = {}
        for name, handler in handlers.items():
            path = f"/{service}/{name}"
            methods[name] = GeneratedMethod(self._make_gate(path), handler, self._local.counts).wrapped(handler)
            self._local.add_generated(path, methods[name])
        self._services.add(service)
        self._server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, methods),))


def one_stream(service: str, method: str, parse: Callable[[bytes], Any]) -> Callable[[Any, Any], None]:
    """Return an `add_to_server` function for a single server-streaming method that yields bytes."""

    def add_to_server(servicer: Any, server: Any) -> None:
        handler = grpc.unary_stream_rpc_method_handler(getattr(servicer, method), parse, bytes)
        server.add_registered_method_handlers(service, {method: handler})

    return add_to_server


@final
class UnknownMethods(GenericHandler):
    """The fallback handler. As in Go servers, its error says whether the method or the service is unknown."""

    def __init__(self) -> None:
        self.known_services: set[str] = set()

    def note_service_of(self, path: str) -> None:
        """Remember that the service of this method exists."""
        service, _, _ = path.lstrip("/").partition("/")
        self.known_services.add(service)

    def service(self, details: grpc.HandlerCallDetails) -> MethodHandler:
        """Called by gRPC to find the handler of a call."""
        service, _, method = details.method.lstrip("/").rpartition("/")
        if service in self.known_services:
            text = f"unknown method {method} for service {service}"
        else:
            text = f"unknown service {service}"

        async def refuse(_: Any, context: Any) -> NoReturn:
            await abort(context, KvError(Code.UNIMPLEMENTED, text))

        return grpc.stream_stream_rpc_method_handler(refuse)
