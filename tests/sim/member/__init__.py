"""The simulator of the whole product: real members, clients, workers and consumers on one loop with virtual time.

Only clocks, random numbers, threads, processes, the network and the disks are simulated.

Running a seed:
    cli.py          the command line (`python -m tests.sim.member`)
    long_run.py     long runs on all cores (`make evidence JOBS=sim`)
    plan.py         the workloads and faults that a seed draws
    options.py      the settings that it draws, with knobs.py for sizes that have no setting
    phases.py       the phases of a run, and the comparison of the members
    marks.py        rare situations that the seeds must reach

What runs:
    testbed.py      the processes, clients and users of the programs in tests/support/workloads
    raw/            the workloads of the raw etcd client, and the model that checks them
    restarts/       the workload of an operator who restarts members while others are unwell
    link.py         a plain gRPC connection to one member
    faults/         the faults, and the nemesis that injects them

The simulated system, on the virtual time and processes of raft/testing/loop.py:
    environment.py  the time, the networks and the trace of a run; any unhandled error fails it
    world.py        the set of members, and the invariants that are checked during a run
    member.py       one member, with its successive processes
    machine.py      what is replaced in Python's and the product's modules
    tcp.py          the connections of clients, with balancer.py as a load balancer
    network.py      the network between members, with joins.py for those that have no ID yet
    engine.py       the in-memory replacement for RocksDB
    threads.py      threads that take turns with the loop
    clocks.py       wrong wall clocks
"""
