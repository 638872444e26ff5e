"""The simulation of whole members: the second level of the simulator.

Several members live on one event loop with virtual time. They run the real code from the handlers of the services down
to the log: services, KvServer, batcher, read barrier, raft.Node, applier, MVCC, watch hub. Simulated are time, random
numbers, threads, the network, the files of the log, RocksDB (a map in memory that forgets in a crash what was not
flushed) and the clients.

    options.py      what a seed decides                 plan.py        run one seed
    loop.py         virtual time; processes             phases.py      what a run consists of, and the verdict
    environment.py  what surrounds all members          world.py       the members, and what they have told
    network.py      between members                     member.py      one member, its lives, its data directory
    front.py        between clients and members         engine.py      the rows of a store
    nemesis.py      faults                              directed.py    faults that need several things in a row
    clients.py      requests                            watchers.py    watches
    leases.py       leases, and when they must end      admins.py      changes of users and roles
    changes.py      changes of the members              records.py     what clients remember
    tasks.py        tasks, and workers that come and go
    ttls.py         TTLs on keys, and counters
    retries.py      writes that are repeated with an idempotency key
    checks.py       whether all answers were possible   marks.py       rare situations that must be met
    joins.py        how new members reach the others
    cli.py          make sim LEVEL=member               long_run.py    make sim WHAT=long
"""
