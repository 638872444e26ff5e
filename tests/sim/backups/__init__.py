"""The simulation of backups: clusters ship their logs to a faulty object store or share, and are lost and restored.

The members, their logs and RocksDB, the shipper, retention, the backup job and the restore are real. Time, threads, the
network and the object store are simulated.

    __main__.py  the command line (`python -m tests.sim.backups`)
    world.py     runs one seed: its faults, cluster losses and backup jobs
    cluster.py   the members of a cluster, and the client that writes to them
    store.py     the object store, the share and their faults
    checks.py    the guarantees of backups, and the restores that test them

Clusters of one or three members run under faults for four simulated minutes, with their real logs, RocksDB, shipper,
retention, backup job and restore. The object store is simulated below the code that sets deadlines and retries. Half
of the seeds ship to a real folder instead, which each member has mounted. Intervals are shortened: the retention
period is 60 s, and the shipper audits its timeline every 5 s.

- object store: Requests hang, are forbidden, are slow, take effect twice, or take effect up to 30 s after their
  deadline. One file, many or all of them vanish. A bit of a file changes, and the operator runs `verify` later.
- share: It is unmounted on one member, on all, or on a new one. Its files vanish and change too.
- members: `kill -9`, SIGTERM, pauses, partitions, leadership transfers, changes of the key, and replacement by a new
  member.
- backup jobs: A job fails before or after any of its steps, or its completion is lost. It is retried on any member.
- clusters: A cluster is lost, and then restored to the latest state, a time or a revision, restored unattended, or
  bootstrapped empty. A restored copy runs beside its original, which may be idle.

The checker keeps its own record of the acknowledged writes, and compares it with real restores throughout the run:

- A restore gives a prefix of one cluster's writes that ends at its target, or fails with a reason.
- A restore succeeds and lacks at most ten seconds of writes, once the cluster has had a quorum and a working store
  for ten seconds. It always has the writes that any member has reported as restorable. After files vanish, the
  members get one audit interval to notice. Until the store has worked for ten seconds after that, a restore may refuse
  the gap, but the command that it advises must bring back those writes.
- A restore without `--timeline` leaves no shipped write from before its target behind, unless an earlier restore was
  told to. It never prefers a cluster to one that ran beside it.
- A restore to a time has every write before it, or warns and lacks at most ten seconds, or fails.
- Nothing is stored on an empty mount point, and every member reports the corrupt files that `verify` has found.
- Retention leaves the backup files of three different jobs, two base backups and every moment of the retention
  period. The moments before a vanished file or an installed snapshot are exempt. No cluster deletes another's files.
- After the faults stop, every member reports a lag of 0, and the backup files and the running clusters' timelines
  verify.

The test does not cover a `backup-dir` without a URL, full disks, wrong clocks, disks that are cloned or reset to an
earlier state, the trial restore, or files that are large enough for multipart uploads and adaptive part sizes.
"""
