"""The JSON gateway under /v3/, compatible with etcd's."""
