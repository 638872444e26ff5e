"""A member's HTTP endpoints, compatible with etcd's: the JSON gateway, health checks, metrics and the web UI."""
