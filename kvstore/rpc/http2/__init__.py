"""The server side of HTTP/2 (RFC 9113), without I/O. ../DESIGN.md explains why it does not use a library.

connection.py    parses the client's frames; payloads.py checks their formats
streams.py       opens, feeds and resets streams
flood_limit.py   limits the rate of useless frames
outbox.py        queues outgoing frames under flow control
headers.py       decodes and caches request headers; fields.py validates them
key_header.py    finds the idempotency key among the headers
hpack.py         header compression, with huffman.py
frames.py        protocol constants
"""
