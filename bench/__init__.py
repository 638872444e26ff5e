"""The benchmark that compares kvstore with etcd: `make bench`. See docs/reference/benchmarks.md.

Profiles of some rows indicate where to look for speed:

- go-put-1: Python's runtime takes the largest share of the compiled members' CPU time, followed by the kernel, the
  compiled modules and RocksDB.
- go-kubernetes: Python takes the largest share, followed by RocksDB, the kernel, copying and allocating.
- topics-group-10: A message takes less CPU time in the client than with NATS, and more in the servers.
- rss-idle: The largest parts are Python with asyncio and OpenSSL, RocksDB, and grpcio, of which only the types are
  used. The libraries for cryptography, HTTP/1.1, metrics, bcrypt and gRPC reflection are loaded on first use.

Tuning the platform gains little. Running the members under SCHED_BATCH gives 0 to 7 %, and huge pages for the heap
nothing. A single malloc arena saves 0.1 MB, and bytecode without column numbers 0.4 MB. The disk is not the limit of
a single put either: O_DIRECT saves 0.02 of its 2 ms, and even a leader without fdatasync, which would be unsafe, is
only 4 to 19 % faster.
"""
