"""pytest fixtures (plugin.py) for programs that use kvstore or etcd, and the objects that the fixtures return."""
