"""gRPC channels. The native ones are built on libnghttp2, and generated stubs work with them unchanged.

channel.py     the interface of grpc.aio's Channel
connector.py   connects and reconnects; connectivity.py has its states and backoff
dialer.py      opens one connection; dialer_tls.py has its TLS
session.py     one connection; sending.py sends requests, and response_reader.py receives responses
probe.py       detects a connection that has stopped responding
calls.py       the call objects that callers hold; base_call.py has what they share
stream.py      the state of a call; unary_response.py and response_stream.py extend it, and status.py has its statuses
nghttp2.py     the only importer of ngh2
grpc_types.py  the types of grpc that callers see, imported only when a call needs them
grpcio.py      the alternative implementation: grpc.aio channels
"""
