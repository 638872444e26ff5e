"""The two formats of backups: kvstore's own, which holds everything, and etcd's snapshot files."""
