"""gRPC channels. The native ones are built on libnghttp2, and generated stubs work with them unchanged.

channel.py     the interface of grpc.aio's Channel
connector.py   connects and reconnects
session.py     the receiving half of a connection; sending.py is the sending half
probe.py       detects a connection that has stopped responding
calls.py       the call objects that callers hold; stream.py and status.py implement them
nghttp2.py     the only importer of ngh2
grpc_types.py  the types of grpc that callers see, imported only when a call needs them
grpcio.py      the alternative implementation: grpc.aio channels
"""
