"""Serve HTTP/1.1, both on the gRPC ports and on dedicated ports.

    a connection to gRPC's port that does not begin with HTTP/2's preface --> Http1Handover.take
    every connection to an Http1Listener -----------------------------------> Http1Handover.protocol

From there on, uvicorn's protocol class parses requests and writes responses, on the same loop and with the same ASGI
application. Uvicorn's server, signal handlers and access log are not used.

    listener.py     ports that serve only HTTP/1.1
    handover.py     configures uvicorn, and hands connections to it
    connection.py   one HTTP connection; websocket.py has one WebSocket
    pieces.py       cuts a connection's bytes into the pieces that its parser gets
    slots.py        the limits that uvicorn lacks: which connections are admitted, and which are evicted
    writing.py      joins small writes, and splits large ones
"""

from kvstore.rpc.server.http1.handover import Http1Handover
from kvstore.rpc.server.http1.listener import Http1Listener
from kvstore.rpc.server.http1.slots import Http1Limits

__all__ = ["Http1Handover", "Http1Limits", "Http1Listener"]
