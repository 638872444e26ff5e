"""The benchmark beside etcd on this machine: `make bench`. docs/reference/benchmarks.md explains it."""
