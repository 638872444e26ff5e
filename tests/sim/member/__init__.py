"""The simulation of whole members, one level above the simulation of Raft alone.

Several members run on one event loop with virtual time. They run the real code from the service handlers down to the
log: services, KvServer, batcher, read barrier, raft.Node, applier, MVCC and watch hub. The simulated parts are time,
random numbers, threads, the network, the log's files, the clients, and RocksDB, which is replaced by an in-memory map
that loses unflushed data in a crash.

Running a seed:
    cli.py          the command line (`make sim LEVEL=member`)
    long_run.py     long, resumable runs on all cores (`make sim WHAT=long`)
    options.py      the settings that a seed determines
    plan.py         runs one seed
    phases.py       the phases of a run, and its verdict

The simulated system, which runs on the virtual time and processes of raft/testing/loop.py:
    environment.py  the state that all members share
    world.py        the set of members, and the invariants that are checked during a run
    member.py       one member, with its processes and its data directory
    network.py      the network between members
    joins.py        how new members reach the others
    front.py        the calls of simulated clients, which reach a member without HTTP/2
    tcp.py          the connections of the real client
    engine.py       the in-memory replacement for RocksDB

Faults:
    nemesis.py      random faults
    directed.py     scripted sequences of faults
    clocks.py       wrong wall clocks

Workloads:
    clients.py      reads, writes and transactions
    watchers.py     watches
    leases.py       leases and their expiry
    ttls.py         TTLs on keys, and counters
    retries.py      writes that are retried with an idempotency key
    tasks.py        tasks, workers and consumers
    admins.py       changes of users and roles
    changes.py      membership changes

Checks:
    records.py      the clients' records of their requests
    checks.py       compares all responses with the log
    marks.py        rare situations that the seeds must reach
"""
