"""The gRPC server: connections, request parsing and dispatch to handlers."""
