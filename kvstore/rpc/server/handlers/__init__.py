"""The native server's grpc.aio-style handlers, with one task for each call. method.py is the entry point."""
