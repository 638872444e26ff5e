"""The simulation of restores: a cluster is lost and recovered several times, while its programs keep running.

The members, their logs and RocksDB, the restore and the client are real. Time, threads and the network are simulated.

    __main__.py  the command line (`python -m tests.sim.restores`)
    world.py     runs one seed: the clusters, their losses and their recoveries
    programs.py  the programs, and the checks of what they get

A recovery starts from any earlier copy of any member's directory, so it may be a second try, or go back past other
recoveries. It forces that copy, or restores it to one member or to three, of which the last may come late. Members are
killed around the jump, and one of three may have a wrong clock. Some seeds begin at feature level 11.

- No fencing token of a lock, an election or a task repeats, and each is above all those of earlier clusters.
- No lease gets the id of an earlier one.
- No subscriber commits a change that its cluster has lost.
- No unread change vanishes: from its first commit on, the subscriber skips none that its cluster has.
- The programs work with every recovered cluster, without a restart.

The test does not cover a majority of wrong clocks, or snapshots in etcd's format.
"""
