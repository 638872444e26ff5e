"""Disaster recovery. Each method takes a store, replays log entries onto it, and starts a new cluster from it.

replay.py          applies log entries to a store outside of a member
new_cluster.py     makes a store the first state of a new cluster
rescue.py          takes the store and the entries from a stopped member's data directory
force.py           --force-new-cluster, which does the same within the member's own directory
shipper.py         decides which member ships when, and how much log it keeps for that
standby.py         notices on a follower that the leader does not ship
writer.py          appends a member's entries to a timeline (kvstore/backup/complete/timeline.py)
parts.py           the entries in a part of a timeline
destinations.py    opens --backup-url and --backup-dir
coverage.py        what a member knows that its timeline can restore
point_in_time.py   takes the store and the entries from a timeline
bootstrap.py       warns, refuses or restores when an empty member finds backups
"""
