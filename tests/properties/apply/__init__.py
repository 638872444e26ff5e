"""A property test: every committed entry can be applied, in bounded time and memory, with one result on all members.

requests.py   makes requests for every RPC from the proto descriptors, with extreme but well-formed values
leader.py     a real member in virtual time, which checks them, logs them and applies them
followers.py  two more stores, which apply its log singly and in random batches, with restarts and snapshots
run.py        one seed: the three together, and what counts as a finding
__main__.py   seeds, each in a process of its own with a cap on memory and time
"""
