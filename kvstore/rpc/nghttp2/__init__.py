"""gRPC over HTTP/2: the default front. Generated code works with it unchanged.

Both ends:
    session.py       an HTTP/2 connection on asyncio: one write for each turn of the loop, keep-alive, errors
    framing.py       gRPC's five bytes before each message; compressed messages
    metadata.py      headers: metadata, timeouts, status messages
    deadlines.py     many deadlines for the price of one timer

The server, on ../http2:
    front.py         RpcServer, which services use, over ...
    server.py        ... grpc.aio's Server: ports, methods, stopping
    acceptor.py      new connections: HTTP/2 or HTTP/1.1
    serving.py       a connection, and the calls on it, which are served by ...
    calls.py         ... hot methods,   handlers.py   ... generated code,   pages.py   ... or, without gRPC, ASGI

The client, on libnghttp2:
    engine.py        the only importer of ngh2: connections, their limits, and sends that cannot raise
    channel.py       grpc.aio's Channel      client_*.py   its connection and its calls
"""
