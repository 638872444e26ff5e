"""Sends the client's requests: to which member, how often, and with which error in the end.

sender.py        `Calls`, through which every request goes
in_flight.py     bounds the calls in flight, and queues the others
dispatch.py      the fast path for a call's first attempt; put_batches.py combines concurrent puts
attempts.py      retries; kinds.py, keyed_write.py and idempotency.py make them safe for writes
level_check.py   keeps requests from a cluster that would misread them
ancestry.py      keeps them from a cluster that is not the client's own
kept_keys.py     the idempotency keys of retry loops outside this package
endpoints.py     chooses a member; endpoint.py has the connections to one
hedge.py         a second attempt beside a slow one; failover/ finds out whether that helps
resumption.py    reconnects long-lived streams
"""

from kvstore.client.calls.methods import with_header
from kvstore.client.calls.sender import Calls
from kvstore.client.calls.stream import BREAKS_MAX, Stream

__all__ = ["BREAKS_MAX", "Calls", "Stream", "with_header"]
