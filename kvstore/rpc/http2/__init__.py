"""The server side of HTTP/2 (RFC 9113), without I/O. ../DESIGN.md explains why it does not use a library.

connection.py    parses and validates the client's frames
flood_limit.py   limits the rate of useless frames
outbox.py        queues outgoing frames under flow control
headers.py       validates and caches request headers
hpack.py         header compression
frames.py        protocol constants
"""
