"""Disaster recovery. Each method takes a store, replays log entries onto it, and starts a new cluster from it.

Restoring:

    new_cluster.py          builds a member's data directory from a source
    first_state.py          makes a store the first state of a new cluster
    replay.py               applies log entries to a store outside of a member
    rescue.py               takes the store and the entries (log_tail.py) from a stopped member's data directory
    force.py                --force-new-cluster, which does the same within the member's own directory
    point_in_time.py        takes them from a timeline (part_reader.py, partial_replay.py, log_end.py)
    bootstrap.py            warns, refuses or restores (unattended_restore.py) when an empty member finds backups

Shipping the log to a timeline (kvstore/operations/backup/complete/timeline.py):

    shipper.py              starts the shipping, keeps the log that it needs, and reports its lag (progress.py)
    roles.py                decides which member ships
    standby.py              notices on a follower that the leader does not ship
    writer.py               appends a member's entries to a timeline; writer_loops.py and retries.py decide when
    base_writer.py          renews the base backup; it shares encryption_keys.py and uploads.py with writer.py
    timeline_checks.py      notices files that are missing, unreadable or from a clone
    parts.py                the entries in a part of a timeline
    destinations.py         opens --backup-url and --backup-dir, which destination_checks.py watches
    coverage.py             what a member knows that its timeline can restore (chain.py, corruption_marks.py)
"""
