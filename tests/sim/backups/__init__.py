"""The model test of backups: clusters ship to a faulty object store in virtual time, and are lost and restored.

The members, their logs and RocksDB, the shipper, retention, the backup job and the restore are the real ones. Time,
threads, the network and the object store are simulated.

    threads.py   blocking code in virtual time          store.py      the object store and its faults
    cluster.py   members, their client and their jobs   checks.py     what is promised, and the restores that test it
    world.py     one seed: its operations and its end   __main__.py   make sim WHAT=backups
"""
