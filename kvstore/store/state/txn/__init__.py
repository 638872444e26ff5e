"""Carries out a transaction, or a single operation on keys: decides what will run, checks it, and then executes it.

Read the files in this order:

txn.py             the three steps, from the request to its result
plan.py            which operations will run, and whether the state allows them
compares.py        the compares, which choose the branches
execution.py       the reads and writes of the operations
encoding.py        the bytes of the response
duplicate_keys.py  refuses a branch that writes a key twice
streams.py         turns appends to event streams into puts
compared_topics.py records that a topic's key was compared
quotas.py          refuses growth beyond a prefix's quota, as net_writes.py measures it
"""
