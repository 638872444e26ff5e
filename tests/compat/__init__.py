"""Compatibility with etcd: recorded transcripts, differential tests, its client libraries and upstream suites."""
