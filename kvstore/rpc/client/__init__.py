"""The gRPC client, built on libnghttp2. Generated stubs work with it unchanged.

nghttp2.py     the only importer of ngh2: connections, their limits, and sends that cannot raise
channel.py     the interface of grpc.aio's Channel
connector.py   connects and reconnects
session.py     one connection; sending.py is what it sends
calls.py       the call objects that callers hold; stream.py and status.py implement them
"""
