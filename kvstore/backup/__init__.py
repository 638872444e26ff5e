"""The two formats of backups.

Complete backups:
archive.py     the files of a store and a header that describes them
codec.py       compression, checksums and encryption
bucket.py      files in a folder or in object storage, with deadlines and retries
drivers.py     the single requests to either, and their errors
disk.py        writes large files safely

A destination, which holds complete backups and shipped logs:
timeline.py    the files of a shipped log: base backups and parts
lineage.py     what a restored cluster knows about earlier timelines
catalog.py     lists the timelines, and chooses the one to restore
pruning.py     deletes old files
verify.py      reads every file, and says what can be restored

Snapshot files, which are bbolt databases as etcd writes and restores them:
save.py        writes a member's state to a file, and sends it to a client
revisions.py   selects the events that belong in the file
messages.py    selects the compacted events that it keeps as messages
load.py        builds a state from a file of etcd or kvstore
file.py        verifies a file and summarises its contents
schema.py      etcd's buckets and rows
"""
