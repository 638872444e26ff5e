"""The JSON gateway under /v3/, compatible with etcd's.

rpc.py         the ASGI application, which serves POST requests; websocket.py serves WebSockets
routes.py      the RPC of each path
origin.py      a request's headers as gRPC metadata
body.py        reads a request's body; documents.py splits it into JSON documents
calls.py       calls the RPCs, within the budgets of memory.py
mapping.py     reads a message from JSON; writing.py writes one
responses.py   statuses, headers and error bodies
"""
