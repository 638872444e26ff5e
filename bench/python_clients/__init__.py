"""The Python clients beside the etcd clients on PyPI."""
