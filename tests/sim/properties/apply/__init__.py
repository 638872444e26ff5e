"""A property test: every committed entry can be applied, in bounded time and memory, with one result on all members.

requests.py   generates requests for every RPC from the proto descriptors, with extreme but well-formed values
leader.py     a real member in virtual time, which validates, logs and applies the requests
followers.py  two more stores that apply its log: one entry by entry, one in batches with restarts and snapshots
run.py        runs one seed on all three stores, and defines what counts as a finding
__main__.py   runs each seed in a separate process, with limits on memory and time
"""
