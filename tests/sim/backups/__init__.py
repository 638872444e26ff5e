"""The simulation of backups: clusters ship their logs to a faulty object store or share, and are lost and restored.

The members, their logs and RocksDB, the shipper, retention, the backup job and the restore are real. Time, threads, the
network and the object store are simulated.

    __main__.py  the command line (`make sim WHAT=backups`)
    world.py     runs one seed: its faults, cluster losses and backup jobs
    cluster.py   the members of a cluster, and the client that writes to them
    store.py     the object store, the share and their faults
    checks.py    the guarantees of backups, and the restores that test them
"""
