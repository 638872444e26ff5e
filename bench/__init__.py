"""The benchmark that compares kvstore with etcd: `make bench`. See docs/reference/benchmarks.md."""
