"""The two formats of backups.

Complete backups:
archive.py     the files of a store and a header that describes them
codec.py       compression, checksums and encryption
bucket.py      files in a folder or in object storage
disk.py        writes large files safely

Snapshot files, which are bbolt databases as etcd writes and restores them:
save.py        writes a member's state to a file, and sends it to a client
revisions.py   selects the events that belong in the file
messages.py    selects the compacted events that it keeps as messages
load.py        builds a state from a file of etcd or kvstore
file.py        verifies a file and summarises its contents
schema.py      etcd's buckets and rows
"""
