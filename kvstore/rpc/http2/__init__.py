"""The server's end of HTTP/2 (RFC 9113), without IO. ../DESIGN.md says why this is no library's.

connection.py    what the client's frames mean
outbox.py        what is sent, as flow control allows
heads.py         the headers of a request, checked once however often they come
compression.py   HPACK
frames.py        the numbers of the protocol
"""
