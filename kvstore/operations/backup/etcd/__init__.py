"""Snapshot files in etcd's format, which both etcd and kvstore can restore."""
