"""Processes that take the sockets and TLS of clients off a member's event loop (--relays).

    clients ==== relay ---- one link, one message a turn ---- member: a RelayedTransport for each connection

Relays share the member's listening sockets. They pass bytes on and decide nothing, so all that a member does with a
connection is the same code with and without them.

    link.py        what both say to each other
    __main__.py    a relay
    transport.py   a connection as the member sees it
    pool.py        starts relays, and replaces one that has ended
"""
