"""A replicated key-value store that speaks etcd's v3 API. Programs connect to it with `kvstore.client`."""

from kvstore.version import VERSION as __version__

__all__ = ["__version__"]
