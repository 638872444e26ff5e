"""Holds one fault at one real member, and measures every client meanwhile.

Each fault is held for 30 seconds, at the leader and at a follower.

- slow fsync, hung fsync: strace delays every fsync by 600 ms, or until the fault ends.
- slow reads, hung reads: A failpoint delays each apply by 600 ms (etcd: every twentieth entry), or one apply until
  the fault ends.
- full disk: Its file system is filled.
- throttled CPU: It gets 2 ms of CPU time in each 100 ms.
- freeze: It gets SIGSTOP.
- cut outgoing, cut incoming: Its packets to its peers are dropped, or theirs to it. Clients still reach it.
- packet loss: 20 % of the packets between it and its peers are dropped.

Seven kinds of Python clients work four times a second: put, get, lock, watch, worker, consumer and subscriber. Of
each kind, one begins at the sick member, one at a healthy member, and three are behind the manual's nginx. The
verdict `availability` fails if any one of them is not served for more than five seconds (ten with a throttled CPU),
or loses its lock. The workload `register` of the fault suite runs beside them, with all its checkers.

etcd's Go client knows all members, and uses `WithRequireLeader`, a timeout of five seconds and locks with a TTL of
ten. Its watch and its lock begin at the sick member, and those of a second client at a healthy one.
"""
