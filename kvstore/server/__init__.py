"""One member of a cluster: it connects Raft, the state and the background work. Begin with server.py."""
