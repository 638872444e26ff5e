"""The key-value store: etcd's API on a Raft log. It knows nothing of queues or operations. Begin with replica.py."""
