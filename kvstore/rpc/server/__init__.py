"""gRPC servers: connections, request parsing and dispatch to handlers. ../DESIGN.md has a map of the files."""
