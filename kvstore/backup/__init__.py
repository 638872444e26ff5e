"""Snapshot files: bbolt databases as etcd writes and restores them.

save.py        writes a member's state to a file, and sends it to a client
revisions.py   selects the events that belong in the file
load.py        builds a state from a file of etcd or kvstore
file.py        verifies a file and summarises its contents
schema.py      etcd's buckets and rows
bucket.py      uploads and downloads files in object storage
"""
