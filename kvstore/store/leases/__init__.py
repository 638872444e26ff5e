"""Decides when leases expire, and serves their keep-alives. Time is not replicated, so only the leader tracks it.

Grants and revocations go through the log (kvstore/store/state/leases.py). Read the files in this order:

lessor.py       a member's table of leases, which is told the time and does no I/O
schedule.py     when each lease is due for revocation or a checkpoint, on the timer wheel of wheel.py
leases.py       connects the lessor to the clock, the log and the leader
loader.py       fills the table from the store
keep_alives.py  queues keep-alives, and forwards them to the leader in batches
renewals.py     how the leader renews a batch
lookahead.py    which leases the entries that are not applied yet may change
shares.py       what each user still gets at the cluster's limit of leases
"""
