"""Helper processes that take client sockets and TLS off a member's event loop (--relays).

    clients ==== relay ---- one link, one write per iteration ---- member: a RelayedTransport for each connection

Relays share the member's listening sockets. They only forward bytes, so the member handles a connection with the same
code whether or not it is relayed.

    link.py        the protocol between a member and a relay
    __main__.py    the relay process
    transport.py   a relayed connection as the member sees it
    pool.py        starts relays and restarts those that exit
"""
